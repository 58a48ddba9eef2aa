"""A backup that fails on the receiver's side leaves neither a file nor a hold."""

from harness.basics import refused, run
from harness.loopback import Cluster
from harness.settings import write_key


def test_a_failed_backup_holds_no_chunks(sandbox):
    key = write_key(sandbox.work / "wrapping.key")
    cluster = Cluster(sandbox, 1, 1, {"encrypt": True, "wrapping_key_file": key}).up()
    backup = [*cluster.command("master-1"), "backup"]
    run(*backup, sandbox.work / "complete")
    [complete] = cluster.status()["backups"]

    disk = sandbox.work / "disk"
    disk.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=4k", "tmpfs", disk)
    (disk / "filler").write_text("full")
    refused(1, "No space left", *backup, disk / "failed")

    write_key(key)
    refused(1, "is encrypted with wrapping key", *backup, sandbox.work / "failed")

    assert cluster.status()["backups"] == [complete]
    assert not list(sandbox.work.rglob("failed*"))
