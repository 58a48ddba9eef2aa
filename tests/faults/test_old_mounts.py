"""Mounts of release 0.2.0, which knows no dormant sessions, work beside new ones."""

import os

import pytest

from harness.basics import released
from harness.calls import LOCK_KINDS, can_lock, create, lock, read_file, write_file
from harness.faults import cut, dormant, replace_leader


@pytest.fixture
def old_mount(cluster):
    programs = released("0.2.0")
    cluster.start(masters=3)
    status = cluster.status()
    assert status["level"] == status["max_level"]
    return cluster.mount(programs=programs)


def assert_cooperate(first, second, prefix):
    for number, (writer, reader) in enumerate([(first, second), (second, first)]):
        for kind in LOCK_KINDS:
            name = f"{prefix}-{number}-{kind}"
            writer(write_file, "temporary", name.encode())
            writer(os.rename, "temporary", name)
            assert reader(read_file, name) == name.encode()

            fd = writer(os.open, name, os.O_RDWR)
            writer(lock, fd, kind)
            assert not reader(can_lock, name, kind)
            reader(os.unlink, name)
            assert writer(os.read, fd, 100) == name.encode()
            writer(os.close, fd)


def test_an_old_mount_survives_an_election_and_a_cut(cluster, old_mount):
    old = old_mount.actor()
    new = cluster.mount().actor()
    assert_cooperate(old, new, "before")

    old(lock, old(create, "locked"), "flock")
    replace_leader(cluster)
    assert not new(can_lock, "locked", "flock")

    fd = old(create, "buffered", b"before ")
    with cut(old_mount):
        old(os.write, fd, b"during")
        old_mount.wait_expired()
        assert new(can_lock, "locked", "flock")
    old_mount.wait_reconnected()

    old(os.fsync, fd)
    assert new(read_file, "buffered") == b"before during"
    assert not old_mount.sessions(dormant=True)
    assert_cooperate(old, new, "after")


def test_an_old_mount_takes_a_lock_of_a_dormant_client(cluster, old_mount):
    old = old_mount.actor()
    mount = cluster.mount()
    new = mount.actor()
    lost = new(create, "lost")
    new(lock, lost, "flock")
    new(lock, new(create, "kept"), "flock")

    with dormant(mount):
        assert old(can_lock, "lost", "flock")

    assert new.error_of(os.write, lost, b"late") == "EIO"
    assert not old(can_lock, "kept", "flock")
    assert_cooperate(old, new, "after")


def test_an_old_mount_that_cannot_flush_does_not_block_others(cluster, old_mount):
    old = old_mount.actor()
    new = cluster.mount().actor()
    fd = old(create, "file", b"old")

    with cut(old_mount, cluster.chunkds):
        old(os.pwrite, fd, b"OLD", 0)
        new(os.close, new(create, "file", b"new"))
    old_mount.wait_reconnected()

    assert old.error_of(os.fsync, fd) == "EIO"
    assert old(read_file, "file") == new(read_file, "file") == b"new"
