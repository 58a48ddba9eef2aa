"""An alert that a master of an earlier release has raised."""

from harness.basics import released
from harness.loopback import Cluster

from .audited import populate
from .test_protection import FILES, SETTINGS, await_snapshot, encrypt, snapshots


def test_an_alert_of_0_2_0_keeps_its_snapshot_and_no_longer_stops_all_expiry(sandbox):
    cluster = Cluster(sandbox, 1, 1, SETTINGS)
    cluster.start("master-1", programs=released("0.2.0"))
    cluster.start("chunkd-1")
    cluster.wait_ready()
    top = cluster.mount()
    populate(top / "victim", FILES)
    populate(top / "other", 1)
    encrypt(top / "victim")
    name = await_snapshot(cluster, "/")
    cluster.dfs("set", "--trash", "1s", "/")
    cluster.dfs("rm", "/victim/f0", "/other/f0")

    cluster.restart("master-1")
    cluster.wait_for("the other trash has expired", lambda: not cluster.json("trash", "ls", "/other"))
    cluster.wait_for("the level is raised", lambda: cluster.succeeds("cluster", "upgrade"))
    assert cluster.json("trash", "ls", "/victim")
    cluster.refused(1, "locked", "snapshot", "rm", "/", name)

    cluster.dfs("alerts", "clear", 1, "--delete-snapshot")
    assert snapshots(cluster, "/") == []
