"""A wiped master's checkpoint transfer resumes after each kind of interruption, while the log grows."""

import os
import re
import sys
from pathlib import Path

import pytest

from harness.calls import sync

from .group import Group

PORT_BEHIND_LINK = 7150
MBIT_PER_SECOND = 16
ATTRIBUTES = 200
ATTRIBUTE_BYTES = 40_000


def pass_two_checkpoints(group, top):
    """Writes until the leader itself no longer needs any entry that its log has now."""
    for _ in range(2):
        applied = group.status()["applied"]

        def has_passed(applied=applied):
            for _ in range(50):
                (top / os.urandom(8).hex()).mkdir()
            return group.status()["snapshot"] > applied

        group.wait_for("the leader has saved its state", has_passed, interval=0.01)


def connect(group, name):
    relay = Path(__file__).with_name("slow_link.py")
    port = group.address[name].partition(":")[2]
    arguments = [port, PORT_BEHIND_LINK, MBIT_PER_SECOND, 0, group.home / "sent"]
    group.spawn("link", [sys.executable, relay, *map(str, arguments)])


def transfer_some(group, name):
    def received():
        return sum(path.stat().st_size for path in group.data(name).glob("snapshots/*.partial.tmp"))

    goal = received() + (1 << 20)
    connect(group, name)
    group.wait_for("more has arrived", lambda: received() >= goal, interval=0.02)
    group.kill("link")


@pytest.mark.parametrize("engine", ["sled", "fjall"])
def test_a_transfer_resumes_after_a_cut_and_after_a_restart_of_either_side(sandbox, engine):
    group = Group(sandbox, {"snapshot_every": 100, "state_engine": engine}).up()
    wiped = group.follower()
    group.kill(wiped)
    group.wipe(wiped)
    group.configure(wiped, {"listen": f"127.0.0.1:{PORT_BEHIND_LINK}", "advertise": group.address[wiped]})

    top = group.mount(options="dirsync")
    # With sled, a larger state is checkpointed less often. So purge the log while the state is small.
    pass_two_checkpoints(group, top)
    for number in range(ATTRIBUTES):
        (top / str(number)).mkdir()
    for number in range(ATTRIBUTES):
        os.setxattr(top / str(number), "user.a", os.urandom(ATTRIBUTE_BYTES))
    sync(top)
    # The leader has to write the checkpoint on demand.
    for path in group.data(group.leader()).glob("snapshots/*.snapshot"):
        path.unlink(missing_ok=True)

    group.start(wiped)
    transfer_some(group, wiped)
    assert any("is catching up: it has received" in line for line in group.status()["warnings"])
    if engine == "fjall":
        pass_two_checkpoints(group, top)
    group.stop("mount")

    transfer_some(group, wiped)
    group.kill(wiped)
    group.start(wiped)

    transfer_some(group, wiped)
    leader = group.leader()
    group.stop(leader)
    group.start(leader)
    group.dfs("mkdir", "/last")

    connect(group, wiped)
    group.settle()
    offsets = [int(offset) for offset in re.findall(r"receiving a checkpoint offset=(\d+)", group.log(wiped))]
    assert len(offsets) >= 4
    assert offsets.count(0) == 1, offsets

    def leftovers():
        return list(group.home.glob("data/*/snapshots/*" + (".tmp" if engine == "sled" else "")))

    group.wait_for("the transfer's files are deleted", lambda: not leftovers())
    group.kill(group.others(wiped)[0])
    group.dfs("rm", "-r", "/last")
