"""A master with an empty or an older directory, while the other masters run release 0.1.0."""

import pytest

from harness.basics import released

from .group import ROLLBACK, Group, check_wipe_beside_former_leader


@pytest.fixture
def group(sandbox):
    return Group(sandbox, release=released("0.1.0")).up()


def test_a_wiped_master_forms_no_majority_with_an_old_former_leader(group):
    check_wipe_beside_former_leader(group)


def test_a_follower_is_rolled_back_under_an_old_leader(group):
    follower = group.follower()
    group.copy_directory(follower)
    group.dfs("mkdir", "/later")
    group.settle()
    group.kill(follower)
    group.roll_back(follower)

    group.start(follower)
    group.wait_logged(follower, ROLLBACK)
    # An idle leader of that release sends the missing entries with its next change.
    group.dfs("mkdir", "/next")
    group.wait_recovered_from_rollback(follower)


def test_an_old_leader_is_rolled_back_and_starts_as_the_current_program(group):
    leader = group.leader()
    group.copy_directory(leader)
    group.dfs("mkdir", "/later")
    group.settle()

    # The logs of old masters are evidence of the rollback only until they elect another leader.
    group.kill(*group.masters)
    group.roll_back(leader)
    logged = len(group.log(leader))
    group.start(leader)
    group.wait_logged(leader, "serving", logged)

    group.start(*group.others(leader), programs=group.release)
    group.wait_recovered_from_rollback(leader)
    group.dfs("stat", "/later")


def test_an_old_group_adds_a_current_master_that_knows_no_address(group):
    group.configure_extra_master("master-4", {"join": True})
    group.start("master-4")

    group.wait_for("master 4 is added", lambda: group.succeeds("master", "add", group.address["master-4"]))
    group.wait_for("master 4 votes", lambda: group.has_joined("master-4"))
