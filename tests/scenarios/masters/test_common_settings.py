"""Settings that must be equal on all masters."""

from harness.loopback import Cluster


def test_a_difference_is_shown_until_it_is_corrected(sandbox):
    cluster = Cluster(sandbox, 3, 0)
    cluster.configure("master-2", {"keep_deleted_s": 3600, "min_replicas": 1, "repair_bandwidth": "1MiB"})
    cluster.up()
    cluster.wait_shown("differs from the leader in keep_deleted_s, min_replicas, which must be equal")

    cluster.wait_replicated()
    cluster.configure("master-2")
    cluster.restart("master-2")

    def all_agree():
        status = cluster.status()
        have_answered = all(master["max_level"] for master in status["masters"])
        return have_answered and not any("must be equal" in line for line in status["warnings"])

    cluster.wait_for("the warning is gone", all_agree)
