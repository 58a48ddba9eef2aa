"""The mirrors of a fixture: a target in mid-pass, a partial one, a promoted one, and a source.

The other cluster is not stored. A fixture's chunk daemons have no TLS, so its source has no file data.
"""

import os
from types import SimpleNamespace

from harness.loopback import Cluster

TARGETS = ["interrupted", "partial", "promoted"]
# Lagging from the start, so that the fixture behaves alike at any age.
LAG = ["--max-lag", "1s"]


def peer_at(home, sandbox, programs, settings=None):
    """A second, small cluster that requires credentials."""
    home.mkdir(exist_ok=True)
    logs = sandbox.logs / home.name
    logs.mkdir()
    place = SimpleNamespace(work=home, logs=logs, cleanup=sandbox.cleanup)
    settings = {"authentication": "required", "replicas": 1} | (settings or {})
    peer = Cluster(place, 1, 1, settings, programs=programs)
    peer.address = {"master-1": "127.0.0.1:7151", "chunkd-1": "127.0.0.1:7251"}
    peer.metrics_ports = {"master-1": 9151, "chunkd-1": 9251, "mount": 9351}
    peer.configure("master-1")
    config = peer.config("master-1")
    for role in ("admin", "chunkd"):
        if not (home / role).exists():
            peer.run("dfs-master", "--config", config, "credential", role, "--role", role, "--out", home / role)

    peer.configure("chunkd-1", {"cluster_key_file": None, "credential": home / "chunkd"})
    peer.environment |= {"DFS_MASTERS": peer.address["master-1"], "DFS_CREDENTIAL": str(home / "admin")}
    return peer


def targets(cluster):
    return {os.path.basename(one["path"]): one for one in cluster.json("mirror", "status")["targets"]}


def write_settings(cluster, peer):
    """From level 8: a tenant's target with schedules and a quota of its own, and a failback."""
    for site, path in ((peer, "/carried"), (cluster, "/mirrors/tenant")):
        site.dfs("mkdir", "-p", f"{path}/inner")
        site.as_admin("access", "create", "owner", "--path", path, "--out", site.home / "conf/owner")
    peer.dfs("chown", "5:5", "/carried/inner")
    peer.dfs("access", "create", "author", "--user", "5:5", "--path", "/carried", "--out", peer.home / "author")
    periods = ["--hourly", 1, "--daily", 2, "--weekly", 3]
    peer.dfs("--credential", peer.home / "author", "snapshot", "schedule", "/inner", *periods)
    peer.dfs("quota", "set", "/carried/inner", "--user", "5", "--files", "55")

    from_peer = ["--from", peer.home / "admin", *LAG]
    cluster.dfs("--credential", cluster.home / "conf/owner", "mirror", "run", "/carried", "/inner", *from_peer)
    cluster.dfs("mirror", "run", "/carried", "/mirrors/carried", *from_peer)
    cluster.dfs("quota", "set", "/mirrors/carried", "--files", "77")
    cluster.dfs("mirror", "promote", "/mirrors/carried")

    cluster.dfs("mkdir", "-p", "/mirrors/returned/late")
    peer.dfs("mirror", "run", "/mirrors/returned", "/returned", "--from", peer.home / "reader", *LAG)
    peer.dfs("mirror", "promote", "/returned")
    cluster.dfs("quota", "set", "/mirrors/returned/late", "--bytes", "9MiB")
    cluster.dfs("mirror", "run", "/returned", "/mirrors/returned", *from_peer)


def write(cluster, sandbox):
    peer = peer_at(sandbox.work / "peer", sandbox, cluster.programs).up()
    credential = peer.home / "reader"
    cluster.dfs("mkdir", "-p", "/mirrors/source")
    cluster.as_admin("access", "create", "mirror", "--read-only", "--out", credential)
    peer.dfs("mirror", "run", "/mirrors/source", "/copy", "--from", credential, *LAG)

    def mirror(name):
        return ["mirror", "run", f"/{name}", f"/mirrors/{name}", "--from", peer.home / "admin", *LAG]

    for name in TARGETS:
        peer.dfs("mkdir", f"/{name}")
        peer.dfs("put", "-", f"/{name}/file", input="first pass")
        peer.dfs("quota", "set", f"/{name}", "--bytes", "1TiB")
        cluster.dfs(*mirror(name))
    cluster.dfs("mirror", "promote", "/mirrors/promoted")
    if cluster.status().get("level", 1) >= 8:
        write_settings(cluster, peer)

    # Many short ranges fill several pages with little data.
    top = peer.mount()
    os.rename(f"{top}/interrupted/file", f"{top}/interrupted/renamed")
    with open(f"{top}/interrupted/sparse", "wb") as file:
        for number in range(4000):
            os.pwrite(file.fileno(), os.urandom(100), 200 * number)
    peer.stop("mount")

    cluster.spawn("mirror", [f"{cluster.programs}/dfs", *mirror("interrupted"), "--bwlimit", "64KiB"])
    cluster.wait_for("the pass has a cursor", lambda: targets(cluster)["interrupted"]["copied_bytes"])
    cluster.kill("mirror")

    peer.dfs("put", "-", "/partial/unreadable", input="lost")
    peer.kill("chunkd-1")
    assert cluster.dfs(*mirror("partial"), check=False, timeout=180).returncode == 1
    peer.close()
    verify(cluster)


def verify(cluster):
    found = targets(cluster)
    assert found["interrupted"]["pass_in_progress"] and found["interrupted"]["copied_bytes"]
    assert [found["partial"][key]["missing_files"] for key in ("last", "last_complete")] == [1, 0]
    assert "ead-only" in cluster.dfs("mkdir", "/mirrors/interrupted/new", check=False).stderr

    def status(name):
        return cluster.json("mirror", "status", f"/mirrors/{name}")

    assert [file["path"] for file in status("partial")["missing"]] == ["unreadable"]
    assert [target["state"] for target in status("promoted")["targets"]] == ["promoted"]
    assert len(status("source")["source_snapshots"]) == 1


def verify_settings(cluster):
    carried = cluster.json("mirror", "status", "/mirrors/tenant/inner")["settings"]
    assert sorted((one["path"], one["kind"]) for one in carried) == [("inner", "schedule"), ("inner", "user_quota")]
    schedule = cluster.json("snapshot", "schedule", "/mirrors/carried/inner")
    assert [schedule[period] for period in ("hourly", "daily", "weekly")] == [1, 2, 3]
    assert sorted(quota["quota_files"] for quota in cluster.json("quota", "ls", "/mirrors/carried")) == [55, 77]

    [stranded] = cluster.json("mirror", "stranded", "/mirrors/returned")["settings"]
    assert (stranded["path"], stranded["bytes"]) == ("late", 9 << 20)


def promote(cluster):
    for name in ("interrupted", "partial"):
        cluster.dfs("mirror", "promote", f"/mirrors/{name}", "--complete")

    top = cluster.mount("promoted")
    for name in TARGETS:
        assert os.listdir(f"{top}/mirrors/{name}") == ["file"]
        assert cluster.dfs("cat", f"/mirrors/{name}/file").stdout == "first pass"
        os.mkdir(f"{top}/mirrors/{name}/new")
