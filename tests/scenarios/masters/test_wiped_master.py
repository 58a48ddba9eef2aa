"""A master with an empty or an older directory counts in no quorum until it has caught up (I11)."""

import pytest

from harness.basics import poll, refused
from harness.settings import write_key

from .group import Group, check_wipe_beside_former_leader


@pytest.fixture
def group(sandbox):
    group = Group(sandbox).up()
    group.dfs("mkdir", "/earlier")
    group.settle()
    return group


def test_a_wiped_master_forms_no_majority_with_a_former_leader(group):
    check_wipe_beside_former_leader(group)
    group.assert_no_rollback_is_reported()


def test_a_wiped_follower_catches_up_with_an_idle_leader(group):
    follower = group.follower()
    group.kill(follower)
    group.wipe(follower)

    group.start(follower)
    group.settle()
    group.assert_no_rollback_is_reported()
    group.dfs("stat", "/earlier")


def test_a_follower_is_rolled_back_while_all_masters_are_stopped(group):
    follower = group.follower()
    group.copy_directory(follower)
    group.dfs("mkdir", "/later")
    group.settle()

    # A leader that stops cleanly saves how far each follower's log had reached.
    leader = group.leader()
    group.stop(leader)
    group.kill(*group.others(leader))
    group.roll_back(follower)

    group.start(*group.masters)
    group.wait_recovered_from_rollback(follower)
    group.settle()
    group.dfs("stat", "/earlier", "/later")


def test_the_leader_is_rolled_back_within_its_term(group):
    leader = group.leader()
    group.copy_directory(leader)
    group.dfs("mkdir", "/later")
    group.settle()
    group.kill(leader)
    group.roll_back(leader)

    group.start(leader)
    group.wait_recovered_from_rollback(leader)
    group.settle()
    group.dfs("stat", "/earlier", "/later")


def test_a_damaged_log_is_refused_with_the_remedy(group):
    # Damage in the last write would look like a power cut.
    for number in range(5):
        group.dfs("mkdir", f"/{number}")
        group.settle()
    group.kill(*group.masters)

    # The journal's copy would repair the damage.
    (group.data("master-1") / "log/JOURNAL").unlink()
    segment = max(group.data("master-1").glob("log/*.wal"))
    with open(segment, "r+b") as file:
        file.seek(segment.stat().st_size // 2)
        file.write(b"damage")

    remedy = "damaged.*start this master on an empty one.*never put back an older copy"
    refused(1, remedy, *group.command("master-1"), "--log", "error")


def test_a_master_that_catches_up_needs_no_retired_wrapping_key(sandbox):
    key = write_key(sandbox.work / "wrapping.key")
    group = Group(sandbox, {"encrypt": True, "wrapping_key_file": key}).up()
    group.wait_replicated()
    name = group.follower()
    group.copy_directory(name)
    write_key(key)
    group.dfs("keys", "rotate", "--wrapping-key")

    # It has received the log up to the rotation, and nobody sends the rest.
    group.kill(*group.masters)
    group.roll_back(name)
    (group.data(name) / "JOINING").touch()
    logged = len(group.log(name))
    group.start(name)
    group.wait_for("it serves", lambda: "serving" in group.log(name)[logged:])
    assert not poll(lambda: "do not restart" in group.log(name)[logged:], seconds=4)

    group.start(*group.others(name))
    group.settle()
