"""Who may replay or read a journal, and what a mount does without one."""

import os
import time

import pytest

from harness import calls
from harness.basics import is_stopped, run, wait_for

from ..callers.mounts import AS_USER, USER, Mount, provide_fuse_device
from . import programs, segments
from .conftest import DAEMON, MASTER
from .programs import SECRET


def test_neither_a_living_mounts_journal_nor_that_of_another_identity_is_replayed(cluster, machine):
    cluster.dfs("access", "create", "other", "--out", cluster.work / "other")
    machine.mount()
    name = machine.leave_unstored()
    cluster.mount("same")
    time.sleep(2.5)  # It looks at the journal again every second.
    run("dfs-mount", "--unmount", cluster.work / "same")
    machine.crash()
    machine.continue_server()
    cluster.mount("foreign", f"credential={cluster.work / 'other'}")

    assert not any("replay" in cluster.log(mount) for mount in ("same", "foreign"))
    assert machine.program(calls.read_file, cluster.top / name / "replaced") == b"old\n"
    machine.mount()
    assert machine.contents(name)["replaced"] == b"final\n"


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_it_is_private_and_has_plaintext_only_if_the_cluster_has(cluster, machine, is_encrypted):
    if is_encrypted:
        cluster.dfs("keys", "enable")
    machine.mount()
    name = machine.leave_unstored()
    machine.crash()
    machine.continue_server()

    stored = machine.segments()
    assert any(SECRET in path.read_bytes() for path in stored) != is_encrypted
    assert {path.stat().st_mode & 0o077 for file in stored for path in (file, *file.parents[:2])} == {0}

    if is_encrypted:
        cluster.dfs("keys", "rotate")
    machine.mount()
    assert machine.contents(name)["dir/a"] == SECRET


def test_an_ordinary_users_mount_has_a_journal_of_its_own(cluster):
    provide_fuse_device(cluster)
    mount = Mount(cluster, AS_USER)
    try:
        (journal,) = mount.path.parent.glob(f"dfs/dfs-journal-{USER}/*")
        assert (journal.stat().st_uid, journal.stat().st_mode & 0o777) == (USER, 0o700)
    finally:
        mount.close()
    assert not journal.exists()


@pytest.mark.parametrize("fault", ["full", "no directory", "not private"])
def test_without_a_journal_calls_wait_for_the_cluster(cluster, machine, fault):
    place = cluster.work / "journal"
    if fault == "no directory":
        place.touch()
    else:
        place.mkdir()
    if fault == "not private":
        (place / "dfs-journal-0").mkdir(0o755)
    if fault == "full":
        run("mount", "-t", "tmpfs", "-o", "size=4k", "none", place)
        (place / "filler").write_bytes(bytes(4096))

    machine.mount(f"norecover,journal_dir={place}")
    machine.stopped = cluster.pid(DAEMON)
    machine.program.begin(programs.after_stopping, machine.stopped, programs.copy_files, machine.top / "work")
    wait_for("the daemon is stopped", lambda: is_stopped(machine.stopped))
    assert not machine.program.has_returned(1.5)

    machine.continue_server()
    machine.program.result()
    machine.crash()
    assert "cannot write the journal" in machine.log()
    assert machine.program(programs.contents, cluster.top / "work")["replaced"] == b"final\n"


@pytest.mark.parametrize("damage", ["changed", "cut short"])
def test_a_damaged_journal_is_reported_and_gives_no_wrong_byte(machine, damage):
    machine.mount()
    name = machine.leave_unstored()
    machine.crash()
    machine.continue_server()

    # The journal may still have the records of an earlier attempt, whose calls waited.
    path = [path for path in machine.segments() if b"final" in path.read_bytes()][-1]
    if damage == "changed":
        path.write_bytes(b"fatal".join(path.read_bytes().rsplit(b"final", 1)))
    else:
        segments.cut_short(path, b"final")

    machine.mount()
    assert "a journal is damaged" in machine.log()
    found = machine.contents(name)
    assert (found["dir/a"], found["replaced"], found["removed"]) == (SECRET, b"old\n", b"old\n")


def test_a_recovered_mount_whose_journal_is_gone_reports_the_loss(cluster, machine):
    machine.mount("recover")
    name = machine.leave_unstored(MASTER)
    run("rm", "-r", machine.state / "dfs/dfs-journal-0")
    cluster.kill("own")
    machine.continue_server()

    assert machine.program.error_of(calls.sync, machine.top / name / "overwritten") == "EIO"
    assert machine.program.error_of(os.link, machine.top / name / "log", machine.top / "other") == "EIO"
    assert "may have lost unsynced changes" in machine.log()
