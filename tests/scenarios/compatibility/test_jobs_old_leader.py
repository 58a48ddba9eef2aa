"""`dfs jobs` under a leader of release 0.2.0, which does not list its jobs."""

from harness.basics import released
from harness.loopback import Cluster


def test_one_line_says_what_to_upgrade(sandbox):
    cluster = Cluster(sandbox, chunkds=1)
    cluster.start("master-1", "chunkd-1", programs=released("0.2.0"))
    cluster.wait_ready()

    cluster.refused(1, "too old to list its jobs: upgrade dfs-master to 0.3.0 or later", "jobs")
