"""Key files that are lost or overwritten under running masters."""

from harness.loopback import Cluster
from harness.settings import write_key


def test_a_lost_wrapping_key_is_reported_and_can_be_replaced(sandbox):
    cluster = Cluster(sandbox, 3, 1, {"replicas": 1, "encrypt": True})
    files = {name: sandbox.work / f"{name}.key" for name in cluster.masters}

    def distribute_new_key():
        key = write_key(sandbox.work / "new.key").read_text()
        for file in files.values():
            file.write_text(key)

    distribute_new_key()
    for name, file in files.items():
        cluster.configure(name, {"wrapping_key_file": file})
    source = sandbox.work / "contents"
    source.write_text("kept")
    cluster.up().dfs("put", source, "/file")

    write_key(files["master-1"])
    files["master-2"].unlink()
    cluster.wait_shown("do not restart the master at .*7101: wrapping key .* is no longer in")
    cluster.wait_shown("do not restart the master at .*7102: cannot read .*dfs keys rotate --wrapping-key")
    for command in ("health", "doctor"):
        assert "key files of masters: 2" in cluster.dfs(command, check=False).stdout

    distribute_new_key()
    cluster.dfs("keys", "rotate", "--wrapping-key")
    cluster.wait_for("the warnings end", lambda: cluster.succeeds("health"))
    cluster.restart(*cluster.masters)
    assert cluster.dfs("cat", "/file").stdout == "kept"


def test_a_changed_cluster_key_is_reported_and_the_authorities_are_rewritten(sandbox):
    cluster = Cluster(sandbox, 1, 1, {"replicas": 1, "authentication": "optional"}).up()
    key = cluster.key.read_text()
    write_key(cluster.key)
    (cluster.data("master-1") / "AUTHORITIES").write_text("damaged")
    cluster.wait_shown("do not restart the master .* the cluster key is no longer in")
    cluster.wait_logged("master-1", "rewrote the file of the certificate authorities")

    cluster.key.write_text(key)
    cluster.restart("master-1")
