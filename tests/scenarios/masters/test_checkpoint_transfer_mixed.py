"""Checkpoints pass between the current master and release 0.2.0, in both directions."""

import pytest

from harness.basics import released

from .group import Group
from .test_checkpoint_transfer import pass_two_checkpoints


@pytest.mark.parametrize("engine", ["sled", "fjall"])
def test_a_wiped_master_catches_up_from_a_leader_of_the_other_release(sandbox, engine):
    group = Group(sandbox, {"snapshot_every": 100}, release=released("0.2.0")).up()
    pass_two_checkpoints(group, group.mount(options="dirsync"))
    group.stop("mount")

    old = group.leader()
    for name in group.others(old):
        group.kill(name)
        group.wipe(name)
        group.configure(name, {"state_engine": engine})
        group.start(name)
        group.wait_logged(name, "installed a checkpoint")
        group.settle()

    group.kill(old)
    group.wipe(old)
    pass_two_checkpoints(group, group.mount(options="dirsync"))
    group.stop("mount")
    group.start(old, programs=group.release)
    group.settle()
    assert any("sending a checkpoint" in group.log(name) for name in group.others(old))
