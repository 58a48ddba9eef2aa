"""A mount with `-o recover` after `kill -9`."""

import os
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from harness import calls
from harness.actor import Actor
from harness.basics import detach, has_ended, mounted, refused, run, wait_for
from harness.local import LocalCluster

DAEMON = "chunkd-1"


@pytest.fixture
def cluster(sandbox):
    return LocalCluster(sandbox, {"session_ttl_s": 7}).up("--chunkds", 1)


@pytest.fixture
def top(cluster):
    return cluster.mount("own", "hard,recover")


@pytest.fixture
def program(top):
    return Actor({})


def wait_recovered(cluster, times=1):
    wait_for("the mount has recovered", lambda: cluster.log("own").count("recovered the mount") == times)


def is_holder(pid):
    return any(Path("/run/dfs-mount").glob(f"*.holder-{pid}"))


def test_only_what_has_lost_data_fails(cluster, top, program):
    synced = program(calls.create, top / "synced", b"one", os.O_CREAT | os.O_APPEND)
    unsynced = program(calls.create, top / "unsynced", b"old")
    mapped = program(calls.create, top / "mapped", b"old")
    program(calls.map_shared, mapped)
    directory = program(os.open, top, os.O_RDONLY)
    with cluster.frozen(DAEMON):
        program(os.pwrite, unsynced, b"new", 0)
        program(calls.write_mapped, mapped, b"new")
        cluster.kill("own")

    for times in (1, 2):
        wait_recovered(cluster, times)
        assert program(calls.read_file, top / "unsynced") == b"old"
        for call, *arguments in [(os.pread, 3, 0), (os.write, b"x"), (os.ftruncate, 0), (calls.lock, "flock")]:
            assert program.error_of(call, unsynced, *arguments) == "EIO", call

        program(os.write, synced, b"+")
        program(os.fsync, synced)
        program(calls.msync, mapped)
        assert sorted(program(os.listdir, directory)) == ["mapped", "synced", "unsynced"]
        if times == 1:
            wait_for("it is taken over", lambda: run("dfs-mount", "--takeover", top, check=False).returncode == 0)
            wait_for("the new process serves", lambda: "took the mount over" in cluster.log("own"))
            cluster.kill("own")

    # A database syncs through another descriptor than it has written through.
    assert [program.error_of(calls.sync, top / "unsynced") for _ in range(2)] == ["EIO", None]
    assert [program.error_of(call, unsynced) for call in (os.fsync, os.close)] == ["EIO", "EIO"]
    assert [(cluster.top / name).read_bytes() for name in ("synced", "mapped")] == [b"one++", b"new"]


def test_only_the_first_unmount_reports_a_loss(cluster, top, program):
    file = program(calls.create, top / "file", b"old")
    program(calls.map_shared, file)
    with cluster.frozen(DAEMON):
        program(os.pwrite, file, b"new", 0)
        program(calls.write_mapped, file, b"map")
        cluster.kill("own")
    wait_recovered(cluster)

    # The kernel has an error for the mapped page, and the mount has one for the write.
    program.kill()
    assert "not everything could be written" in run("dfs-mount", "--unmount", top, check=False).stderr
    run("dfs-mount", "--unmount", top)


def test_a_process_that_has_lost_a_lock_writes_nothing_more(cluster, top, program):
    other = Actor({})
    unrelated = other(calls.create, top / "log")
    database = program(calls.create, top / "db", b"page")
    journal = program(calls.create, top / "db-wal")
    program(calls.lock, database, "fcntl")
    cluster.kill("own")
    wait_recovered(cluster)

    changes = [(os.write, database, b"x"), (os.write, journal, b"x"), (os.unlink, top / "db-wal")]
    changes += [(os.open, top / "db", os.O_RDWR), (os.rename, top / "log", top / "db"), (os.truncate, top / "db", 0)]
    assert [program.error_of(*change) for change in changes] == ["EIO"] * len(changes)
    other(os.write, unrelated, b"line")
    wait_for("the lock is free", lambda: calls.can_lock(cluster.top / "db", "fcntl"))

    assert program.error_of(os.close, database) == "EIO"
    assert program(calls.can_lock, top / "db", "fcntl")


def test_what_was_synced_just_before_reports_no_loss(cluster, top):
    run("sh", "-c", f"echo data >file; sync file .; kill -KILL {cluster.pid('own')}", cwd=top)
    wait_recovered(cluster)
    run("sync", top / "file", top)


def test_a_file_that_has_lost_its_data_replaces_no_other(cluster, top, program):
    program(calls.write_synced, top / "settings", b"good")
    draft = program(calls.create, top / "draft")
    with cluster.frozen(DAEMON):
        program(os.write, draft, b"better")
        cluster.kill("own")
    wait_recovered(cluster)
    assert program.error_of(os.link, top / "draft", top / "other") == "EIO"
    assert program.error_of(os.rename, top / "draft", top / "settings") == "EIO"
    assert "may have lost unsynced changes" in cluster.log("own")


def test_an_fsync_reports_a_name_that_was_lost_with_the_journal(cluster, top, program):
    program(os.mkdir, top / "dir")
    files = [program(calls.create, top / "dir" / str(number)) for number in range(8)]
    with cluster.frozen("master-1"):
        program(os.unlink, top / "dir/7")
        shutil.rmtree(cluster.work / "state/dfs/dfs-journal-0")
        cluster.kill("own")
    wait_recovered(cluster)
    cluster.kill("own")
    wait_recovered(cluster, 2)
    assert [program.error_of(os.fsync, files[0]) for _ in range(2)] == ["EIO", None]


def test_a_script_that_has_lost_its_flock_is_stopped(cluster, top):
    script = f"""exec 9<>lock; flock 9; kill -KILL {cluster.pid("own")}
        until grep -q 'recovered the mount' {cluster.logs}/own.log; do sleep 0.2; done
        echo late >lock || rm lock || echo stopped"""
    assert run("bash", "-c", script, cwd=top).stdout == "stopped\n"


def test_programs_do_not_wait_for_a_mount_that_is_detached(cluster):
    top = cluster.work / "foreground"
    top.mkdir()
    process = subprocess.Popen(["dfs-mount", "--foreground", "-o", "recover", top])
    wait_for("it is mounted", lambda: mounted(top))
    program = Actor({})
    program(os.chdir, top)
    wait_for("the watchdog holds it", lambda: is_holder(run("pgrep", "-P", process.pid, check=False).stdout.strip()))

    process.kill()
    detach(top)
    wait_for("the mount is dead", lambda: program.error_of(os.statvfs, ".") == "ENOTCONN")


def test_what_the_kernel_has_cached_follows_other_mounts(cluster, top, program):
    there = cluster.top / "dir"
    there.mkdir()
    (there / "file").write_bytes(b"0")
    program(os.chdir, top / "dir")
    file = program(os.open, "file", os.O_RDONLY)
    assert (program(os.pread, file, 1, 0), program(os.listdir, ".")) == (b"0", ["file"])
    cluster.kill("own")
    wait_recovered(cluster)

    for old, new, mode in [("file", "1", 0o700), ("1", "2", 0o750)]:
        (there / old).rename(there / new).write_text(new)
        there.chmod(mode)
        assert (program(os.pread, file, 1, 0), program(os.listdir, ".")) == (new.encode(), [new])
        assert (program.error_of(os.stat, old), program(os.stat, ".").st_mode & 0o777) == ("ENOENT", mode)
        program(os.stat, new)


def waits_for_page(pid):
    places = run("sh", "-c", f"grep -h . /proc/{pid}/task/*/wchan", check=False).stdout
    return re.search("folio_wait_bit|__folio_lock|wait_on_page_bit|__lock_page|wait_on_page_writeback", places)


@pytest.mark.parametrize("survivor", ["watchdog", "holder"])
def test_a_blocked_notification_does_not_cost_the_connection(cluster, survivor):
    options = "hard,recover,write_memory=16MiB"
    top = cluster.mount("own", options)
    program = Actor({})
    if survivor == "holder":
        holder = subprocess.Popen(["dfs-mount", "--hold", top])
        wait_for("it is held", lambda: is_holder(holder.pid))
        run("pkill", "-KILL", "-P", cluster.pid("own"))

    data = os.urandom(128 << 10)
    calls.write_synced(cluster.top / "file", data)
    mapped = program(calls.create, top / "mapped", data)
    program(calls.map_shared, mapped)
    filler = Actor({})
    large = filler(calls.create, top / "large", b"")

    # The other mount's open makes this one write a page back, for which it has no memory.
    with cluster.frozen(DAEMON):
        filler.begin(os.write, large, bytes(32 << 20))
        wait_for("the memory is full", lambda: (top / "large").stat().st_size >= 15 << 20)
        assert not filler.has_returned(0.5)
        program(calls.write_mapped, mapped, b"new")
        Actor({}).begin(calls.read_file, cluster.top / "mapped")
        wait_for("the notification waits", lambda: waits_for_page(cluster.pid("own")))
        cluster.kill("own")
    if survivor == "holder":
        run("dfs-mount", "-o", options, "--log-file", cluster.logs / "own.log", top)
    wait_recovered(cluster)
    assert Actor({})(calls.read_file, top / "file") == data


def test_it_recovers_after_an_outage_and_leaves_no_process_after_an_unmount(cluster, top, program):
    program(calls.write_synced, top / "file", b"data")
    program(calls.sync, top)
    with cluster.frozen("master-1"):
        cluster.kill("own")
        wait_for("an attempt has failed", lambda: "cannot recover" in cluster.log("own"))
    assert program(calls.read_file, top / "file") == b"data"

    search = ("pgrep", "-P", cluster.pid("own"), "dfs-watchdog")
    watchdog = int(wait_for("the watchdog runs", lambda: run(*search, check=False).stdout))
    run("dfs-mount", "--unmount", top)
    wait_for("the watchdog ends", lambda: has_ended(watchdog))
    assert not mounted(top)


def test_programs_do_not_wait_for_a_revoked_identity(cluster):
    cluster.dfs("access", "create", "gone", "--out", cluster.work / "gone")
    top = cluster.mount("own", f"hard,recover,credential={cluster.work / 'gone'}")
    cluster.dfs("access", "revoke", "gone")
    cluster.kill("own")
    program = Actor({})
    wait_for("the mount is dead", lambda: program.error_of(os.statvfs, top) == "ENOTCONN")


@pytest.mark.parametrize("cause", ["another identity", "No such file"])
def test_no_new_process_gives_a_mount_another_root(cluster, cause):
    credential = cluster.work / "tenant"
    cluster.dfs("mkdir", "/tenant")
    cluster.dfs("access", "create", "tenant", "--path", "/tenant", "--out", credential)
    top = cluster.mount("own", f"recover,credential={credential}")
    refused(1, "needs a new mount", "dfs-mount", "--adopt", "-o", f"ro,credential={credential}", top)

    run("cp", os.environ["DFS_CREDENTIAL"], credential)
    for way in ("--adopt", "--takeover"):
        refused(1, "credential.*directory", "dfs-mount", way, top)

    if cause == "No such file":
        credential.unlink()
    cluster.kill("own")
    wait_for("the log has the cause", lambda: re.search(f"cannot recover.*{cause}", cluster.log("own")))
    assert Actor({}).error_of(os.statvfs, top) in ("ENOTCONN", "ECONNABORTED")


def test_a_crashed_mount_is_unmounted_during_an_outage(cluster, top):
    with cluster.frozen("master-1"):
        cluster.kill("own")
        wait_for("an attempt has failed", lambda: "cannot recover" in cluster.log("own"))
        run("dfs-mount", "--unmount", top)
    assert not mounted(top)


def test_a_stranger_adopts_a_mount_with_its_locks(cluster, top, program):
    file = program(calls.create, top / "file")
    program(calls.lock, file, "flock")
    old = cluster.pid("own")
    refused(1, "pid namespace", "unshare", "--pid", "--fork", "dfs-mount", "--adopt", top)
    refused(1, "without -o recover", "dfs-mount", "--hold", cluster.top)

    wait_for("it is adopted", lambda: run("dfs-mount", "--adopt", top, check=False).returncode == 0)
    wait_for("the old process ends", lambda: has_ended(old))
    program(os.write, file, b"data")
    assert ((cluster.top / "file").read_bytes(), calls.can_lock(cluster.top / "file", "flock")) == (b"data", False)


# Passes the descriptors in its first two arguments as sd_listen_fds(3) describes.
ACTIVATE = """import os, sys
for at in (1, 2): os.dup2(int(sys.argv[at]), 2 + at)
os.execvpe("dfs-mount", sys.argv[3:], os.environ | {"LISTEN_PID": str(os.getpid()), "LISTEN_FDS": "2"})
"""


def test_a_service_manager_holds_the_connection(cluster):
    top = cluster.work / "unit"
    top.mkdir()
    command = ["dfs-mount", "--foreground", "-o", "recover", top]
    stored = {}

    def receive_until(last):
        while last not in (message := socket.recv_fds(manager, 4096, 1))[0]:
            fields = dict(line.split("=") for line in message[0].decode().splitlines())
            if message[1]:
                (stored[fields["FDNAME"]],) = message[1]

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(cluster.work / "notify"))
        manager.settimeout(120)
        env = os.environ | {"NOTIFY_SOCKET": manager.getsockname()}
        first = subprocess.Popen(command, env=env, start_new_session=True)
        receive_until(b"READY=1")
        program = Actor({})
        file = program(calls.create, top / "file", b"one")
        program(calls.sync, top)
        run("pkill", "-KILL", "-s", first.pid)
        first.wait(120)

        activation = [sys.executable, "-c", ACTIVATE, *map(str, stored.values()), *command]
        second = subprocess.Popen(activation, env=env | {"LISTEN_FDNAMES": ":".join(stored)}, pass_fds=stored.values())
        program(os.write, file, b"two")
        program(os.close, file)
        second.terminate()
        receive_until(b"FDSTOREREMOVE=1")
        assert (second.wait(120), (cluster.top / "file").read_bytes()) == (0, b"onetwo")
