"""Scenarios of other features, with the clients of earlier releases."""

from harness.basics import released, run
from harness.loopback import Cluster
from scenarios.quotas.test_accounting import check_a_refused_restore, check_a_restore
from scenarios.replication.test_reused_addresses import check_a_write


def test_a_write_of_0_1_0_reaches_its_daemon_after_an_address_swap(sandbox):
    check_a_write(sandbox, released("0.1.0"))


def test_a_write_of_0_2_0_reaches_its_daemon_after_an_address_swap(sandbox):
    check_a_write(sandbox, released("0.2.0"))


def test_a_restore_by_0_2_0_needs_no_quota_for_both_files(sandbox):
    check_a_restore(sandbox, released("0.2.0"), [])


def test_a_restore_by_0_2_0_beyond_a_users_quota_keeps_the_present_file(sandbox):
    check_a_refused_restore(sandbox, released("0.2.0"), "--user")


def test_0_2_0_still_fetches_a_backup(sandbox):
    cluster = Cluster(sandbox, 1, 1, {"replicas": 1}).up()
    programs = released("0.2.0")
    run(f"{programs}/dfs-master", *cluster.command("master-1")[1:], "backup", cluster.home / "backup")
    cluster.dfs("backup", "verify", cluster.home / "backup")
