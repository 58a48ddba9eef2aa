"""A leader of release 0.2.0 has no maintenance, and newer programs say so."""

from harness.basics import released
from harness.loopback import Cluster


def test_nothing_claims_that_repair_is_deferred(sandbox):
    cluster = Cluster(sandbox, 1, 1)
    cluster.start("master-1", programs=released("0.2.0"))
    cluster.spawn("chunkd-1", [*cluster.command("chunkd-1"), "--maintenance-on-stop", "1m"])
    cluster.wait_ready()

    cluster.dfs("health")
    cluster.refused(1, "too old", "node", "maintenance", "chunkd-1", "--for", "1m")
    cluster.refused(1, "too old", "node", "ok-to-stop", "chunkd-1")
    cluster.stop("chunkd-1")
    assert "repair is not deferred" in cluster.log("chunkd-1")
