"""What returned before a mount's process ended is there after the next mount, once, and beside newer work."""

import os
import shutil
import signal
import subprocess

import pytest

from harness import calls
from harness.basics import detach, freeze, has_ended, mounted, run, wait_for
from harness.local import frozen

from . import programs, segments
from .conftest import DAEMON, MASTER
from .programs import SECOND, SECRET

LONGER_THAN_A_SOFT_MOUNT_WAITS_S = 65
COPIED = {
    "overwritten": b"new\n",
    "dir/a": SECRET,
    "dir/b": SECRET,
    "log": b"old\none\ntwo\n",
    "replaced": b"final\n",
    "link": "dir/a",
}


def check_copied(machine, name):
    assert (machine.contents(name), machine.conflicts()) == (COPIED, {})
    stats = [machine.program(os.stat, machine.top / name / file) for file in ("dir/a", "dir/b", "replaced")]
    assert [stat.st_mode & 0o777 for stat in stats] == [0o640, 0o604, 0o444]
    assert [stat.st_mtime_ns for stat in stats[:2]] == [2 * SECOND] * 2


# A stopped master applies what it finds in its socket, and the mount never learns of it. A killed one does not.
@pytest.mark.parametrize("outage", ["daemon stopped", "master stopped", "master killed"])
@pytest.mark.parametrize("is_late", [False, True], ids=["soon", "after the masters have forgotten the session"])
def test_the_next_mount_has_everything(cluster, machine, outage, is_late):
    machine.mount()
    name = machine.leave_unstored(DAEMON if outage == "daemon stopped" else MASTER)
    machine.crash()
    if outage == "master killed":
        cluster.kill(MASTER)
        cluster.up()
    else:
        machine.continue_server()

    if is_late:
        segments.forget_session(machine.segments())
    machine.mount()
    check_copied(machine, name)
    assert not machine.segments()
    cluster.fsck()


def test_a_new_mount_shows_nothing_until_its_journal_is_replayed(cluster, machine):
    machine.mount()
    name = machine.leave_unstored(DAEMON)
    machine.crash()

    with (cluster.logs / "next.log").open("w") as log:
        subprocess.Popen(["dfs-mount", "--foreground", machine.top], stderr=log)
    wait_for("it is mounted", lambda: mounted(machine.top))
    machine.program.begin(os.listdir, machine.top / name)
    assert not machine.program.has_returned(LONGER_THAN_A_SOFT_MOUNT_WAITS_S)

    machine.continue_server()
    machine.program.result()
    check_copied(machine, name)


@pytest.mark.parametrize("server", [DAEMON, MASTER])
def test_a_moved_file_has_its_xattr_and_its_time(machine, server):
    machine.mount()
    name = machine.leave_unstored(server, programs.copy_with_xattr)
    machine.crash()
    machine.continue_server()
    machine.mount()

    moved = machine.top / name / "moved"
    assert machine.program(calls.read_file, moved) == SECRET
    assert machine.program(os.getxattr, moved, "user.origin") == b"elsewhere"
    assert machine.program(os.stat, moved).st_mtime_ns == 2 * SECOND


def test_a_user_identity_gets_a_file_that_it_has_created_read_only(cluster, machine):
    machine.program(os.chown, cluster.top, 1000, 1000)
    cluster.dfs("access", "create", "user", "--user", "1000:1000", "--out", cluster.work / "user")
    machine.mount(f"norecover,credential={cluster.work / 'user'}")
    machine.program(programs.act_as, 1000)

    name = machine.leave_unstored()
    machine.crash()
    machine.continue_server()
    machine.mount()
    check_copied(machine, name)


def test_a_recovered_mount_has_everything_also_after_a_takeover(cluster, machine):
    machine.mount("recover")
    wait_for("it is taken over", lambda: run("dfs-mount", "--takeover", machine.top, check=False).returncode == 0)
    wait_for("the new process serves", lambda: "took the mount over" in machine.log())

    name = machine.leave_unstored()
    cluster.kill("own")
    machine.continue_server()
    check_copied(machine, name)

    # Nothing counts as lost.
    machine.program(os.rename, machine.top / name / "dir/a", machine.top / name / "c")
    machine.program(calls.sync, machine.top / name / "overwritten")
    run("dfs-mount", "--unmount", machine.top)
    assert not machine.segments()


def test_a_mount_that_is_stopped_during_an_outage_leaves_its_changes_to_the_next(cluster, machine):
    machine.mount("norecover,timeout=1s")
    name = machine.leave_unstored(MASTER)
    pid = cluster.pid("own")
    os.kill(pid, signal.SIGTERM)
    wait_for("the process ends", lambda: has_ended(pid))
    assert "the journal keeps changes" in machine.log()
    assert "could not be stored" not in machine.log()

    machine.continue_server()
    machine.mount("norecover")
    check_copied(machine, name)


def test_umount_ends_during_an_outage_and_a_shutdown_then_leaves_the_changes(cluster, machine):
    machine.mount()
    name = machine.leave_unstored(MASTER)
    # Root's umount does this first. Some versions also call stat, which waits once the lease has ended.
    assert machine.program(os.statvfs, machine.top).f_bavail > 0
    pid = cluster.pid("own")
    run("umount", "-c", "-i", machine.top)

    os.kill(pid, signal.SIGTERM)
    wait_for("the process ends", lambda: has_ended(pid))
    assert "the journal keeps changes" in machine.log()

    machine.continue_server()
    machine.mount()
    check_copied(machine, name)


def test_a_removal_does_not_wait_for_ever_behind_a_rename_whose_data_finds_no_space(cluster, machine):
    machine.mount()
    machine.program(calls.write_synced, machine.top / "large", b"x")
    name = machine.leave_unstored()
    cluster.kill(DAEMON)
    settings = cluster.config(DAEMON)
    others = [line for line in settings.read_text().splitlines() if not line.startswith("reserve")]
    settings.write_text("\n".join(['reserve = "1000TiB"', *others]))
    daemon = subprocess.Popen(["dfs-chunkd", "--config", settings])
    try:
        # One that was queued behind the rename fails with it.
        machine.program.error_of(os.unlink, machine.top / "large")
        assert machine.program.error_of(calls.sync, machine.top / name) == "ENOSPC"
        assert machine.program(calls.read_file, machine.top / name / "replaced") == b"old\n"
        machine.program(os.unlink, machine.top / name / "replaced")
    finally:
        daemon.kill()
        daemon.wait()


def test_a_mount_replays_the_journal_of_a_predecessor_that_outlived_its_start(cluster, machine):
    machine.mount()
    name = machine.leave_unstored()
    old = cluster.pid("own")
    freeze(old)
    (cluster.home / "run/own.pid").unlink()
    detach(machine.top)
    machine.continue_server()
    machine.mount()
    assert "replay" not in machine.log()

    os.kill(old, signal.SIGKILL)
    wait_for("the journal is replayed", lambda: "replayed a journal" in machine.log())
    check_copied(machine, name)


def test_a_mount_elsewhere_replays_the_journal_of_a_process_that_is_slow_to_end(cluster, machine):
    machine.mount()
    name = machine.leave_unstored()
    freeze(cluster.pid("own"))
    machine.continue_server()
    elsewhere = cluster.mount("elsewhere")

    machine.crash()
    wait_for("the journal is replayed", lambda: "replayed a journal" in cluster.log("elsewhere"))
    machine.top = elsewhere
    check_copied(machine, name)


def test_a_recovered_mount_reports_no_loss_if_another_has_replayed_its_journal(cluster, machine):
    machine.mount("recover")
    name = machine.leave_unstored()
    watchdog = int(run("pgrep", "-P", cluster.pid("own"), "dfs-watchdog").stdout)
    with frozen(watchdog):
        cluster.kill("own")
        machine.continue_server()
        cluster.mount("elsewhere")
        assert "replayed a journal" in cluster.log("elsewhere")

    check_copied(machine, name)
    machine.program(calls.sync, machine.top / name / "overwritten")


def test_a_killed_replay_is_continued(cluster, machine):
    # The creates stay unanswered, so the replay has progress to note before its first write.
    machine.mount()
    name = machine.leave_unstored(MASTER)
    machine.crash()
    machine.continue_server()
    machine.program(programs.append, cluster.top / name / "log", b"other\n")

    # The replay gets as far as its first write, which waits for the daemon.
    with cluster.frozen(DAEMON):
        before = len(machine.segments())
        replay = subprocess.Popen(["dfs-mount", "--foreground", machine.top])
        wait_for("it has noted its progress", lambda: len(machine.segments()) > before)
        replay.kill()
        replay.wait()
    detach(machine.top)

    machine.mount()
    assert machine.contents(name) == COPIED | {"log": b"old\nother\none\ntwo\n"}
    assert machine.conflicts() == {}


def test_the_data_of_a_refused_create_is_saved_for_its_creator(cluster, machine):
    # Only its group lets the user in.
    machine.program(os.chown, cluster.top, 0, 1000)
    machine.program(os.chmod, cluster.top, 0o770)
    machine.mount()
    machine.program(programs.act_as, 1000)
    name = machine.leave_unstored(MASTER, programs.create_file)
    machine.crash()
    # It must not find the create among the requests that it has received.
    cluster.kill(MASTER)
    cluster.up()

    machine.program(calls.write_synced, cluster.top / name / "new", b"newer")
    machine.mount()
    wait_for("the data is saved", lambda: "conflicting data was saved" in machine.log())
    assert [path.read_bytes() for path in machine.top.glob(".dfs-conflicts-1000/new.*")] == [SECRET]


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_a_late_replay_keeps_newer_work_and_saves_its_own(cluster, machine, is_forgotten):
    machine.mount()
    name = machine.leave_unstored()
    machine.crash()
    machine.continue_server()

    there = cluster.top / name
    newer = {file: f"newer {file}".encode() for file in ("overwritten", "replaced", "removed", "dir/a")}
    machine.program(os.makedirs, there / "dir", 0o755, True)
    for file, data in newer.items():
        machine.program(calls.write_synced, there / file, data)

    if is_forgotten:
        segments.forget_session(machine.segments())
    machine.mount()
    found = machine.contents(name)
    assert {file: found.get(file) for file in newer} == newer
    assert found["log"] == COPIED["log"]

    saved = machine.conflicts()
    assert [saved.get(file) for file in ("overwritten", "replaced", "a")] == [b"new\n", b"final\n", SECRET]
    assert "conflicting data was saved" in machine.log()


def test_a_copy_of_a_replayed_journal_changes_nothing(cluster, machine):
    machine.mount()
    name = machine.leave_unstored()
    machine.crash()
    machine.continue_server()
    shutil.copytree(machine.state / "dfs", cluster.work / "copy")
    machine.mount()

    machine.program(programs.append, machine.top / name / "log", b"three\n")
    for file in ("link", "dir/b"):
        machine.program(os.unlink, machine.top / name / file)
    machine.program(calls.write_synced, machine.top / name / "removed", b"again")
    expected = machine.contents(name)
    run("dfs-mount", "--unmount", machine.top)

    shutil.copytree(cluster.work / "copy", machine.state / "dfs", dirs_exist_ok=True)
    machine.mount()
    assert machine.log().count("replayed a journal") == 2
    assert machine.contents(name) == expected
