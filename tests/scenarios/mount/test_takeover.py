"""Takeovers of live mounts: programs notice only a pause, and the old process goes on if the new one fails.

TAKEOVERS is how many run under load, and TAKEOVER_FILES how many files a large snapshot has.
"""

import contextlib
import errno
import fcntl
import mmap
import multiprocessing
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

from harness.basics import freeze, has_ended, refused, run, size, thread_states, wait_for
from harness.local import LocalCluster

from . import takeover_mock as mock

CHUNKDS = ["chunkd-1", "chunkd-2", "chunkd-3"]
PAUSE_MAX = 1.0
NOBODY = 65534
FSX_WEIGHTS = "close_open=1\nmapread=10\nmapwrite=10\ninvalidate=1\ntruncate=2\nfsync=1\npunch_hole=2\n"
# Waits for a lock and prints the outcome. SIGUSR1 interrupts the wait.
WAITER = """
import fcntl, signal, sys
def stop(*_): raise InterruptedError
signal.signal(signal.SIGUSR1, stop)
with open(sys.argv[2], "r+") as file:
    print("waiting", flush=True)
    try:
        getattr(fcntl, sys.argv[1])(file, fcntl.LOCK_EX)
        getattr(fcntl, sys.argv[1])(file, fcntl.LOCK_UN)
        print("locked", flush=True)
        sys.stdin.read()
    except InterruptedError:
        print("interrupted")
"""


def is_locked(path):
    with path.open("r+") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


class Loop(threading.Thread):
    """Repeats a step until the block ends, and records the longest one.

    The step's exception fails the block.
    """

    def __init__(self, step):
        super().__init__(daemon=True)
        self.step = step
        self.stop = False
        self.error = None
        self.longest = 0.0
        self.count = 0

    def run(self):
        try:
            while not self.stop:
                began = time.monotonic()
                self.step()
                self.longest = max(self.longest, time.monotonic() - began)
                self.count += 1
                time.sleep(0.005)
        except Exception as error:
            self.error = error

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stop = True
        self.join(120)
        if self.error:
            raise self.error
        assert not self.is_alive()
        assert self.count > 0


class Mount:
    """The mount of one test, at `place`. `other` is its directory on a mount that is never taken over."""

    def __init__(self, cluster, launcher, name):
        self.launcher = launcher
        self.home = cluster.work / "mounts" / name[:40]
        self.place = self.home / "mnt"
        self.other = cluster.top / name
        self.place.mkdir(parents=True)
        self.other.mkdir()
        self.cleanup = contextlib.ExitStack()
        self.cleanup.callback(self.run, "dfs-mount", "--unmount", "--force", self.place)

    def run(self, *command, **options):
        return self.launcher.submit(run, *command, check=False, **options).result()

    def start(self, options="rw"):
        """Mounts the test's directory in the background.

        The paths are relative, and the new process starts in `/`.
        """
        options = f"subdir=/{self.other.name},{options}"
        result = self.run(
            "dfs-mount", "-o", options, "--pid-file", "pid", "--log-file", "log", "mnt", cwd=self.home
        )
        assert result.returncode == 0, result.stderr

    def pid(self):
        return int((self.home / "pid").read_text())

    def control_socket(self):
        device = self.place.stat().st_dev
        return Path("/run/dfs-mount", f"{os.major(device)}:{os.minor(device)}")

    def take_over(self, **options):
        old = self.pid()
        result = self.run("dfs-mount", "--takeover", self.place, **options)
        assert (result.returncode, result.stderr) == (0, "")
        assert self.pid() != old
        wait_for("the old process exits", lambda: has_ended(old))

    def assert_refused(self, pattern, program="dfs-mount", **options):
        old = self.pid()
        result = self.run(program, "--takeover", self.place, **options)
        assert (result.returncode, len(result.stderr.splitlines())) == (1, 1), result.stderr
        assert re.search(pattern, result.stderr)
        assert self.pid() == old
        assert not has_ended(old)

    def spawn(self, *command, **options):
        process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, **options
        )
        self.cleanup.callback(process.communicate, timeout=30)
        self.cleanup.callback(process.kill)
        return process

    def open(self, name, mode="w+b"):
        file = (self.place / name).open(mode, buffering=0)
        self.cleanup.callback(file.close)
        return file

    def waiter(self, call, name):
        process = self.spawn(sys.executable, "-c", WAITER, call, self.place / name, stdin=subprocess.PIPE)
        assert process.stdout.readline() == "waiting\n"
        wait_for("the lock request is sent", lambda: thread_states(process.pid) == {"S"})
        return process

    def assert_prints(self, process, text):
        assert select.select([process.stdout], [], [], 10)[0], "the process still waits"
        assert process.stdout.readline().strip() == text


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    return LocalCluster(module_sandbox).up("--chunkds", len(CHUNKDS))


@pytest.fixture(scope="module")
def launcher(cluster):
    """Starts the commands. A child of the test would close its open files, and so consume their errors."""
    with ProcessPoolExecutor(4, multiprocessing.get_context("fork")) as pool:
        pool.submit(os.getpid).result()
        yield pool


@pytest.fixture
def mount(cluster, launcher, request):
    mount = Mount(cluster, launcher, request.node.name)
    with mount.cleanup:
        yield mount


def test_bad_arguments_are_refused(cluster):
    refused(2, "no dfs is mounted there", "dfs-mount", "--takeover", cluster.work)
    refused(2, "No such file", "dfs-mount", "--takeover", cluster.work / "missing")
    refused(2, "cannot be used with", "dfs-mount", "--takeover", "-o", "ro", cluster.top)


@pytest.mark.needs("fsx", "git")
def test_load(mount):
    """Takeovers under fsx, git clones, a held lock and a shared mapping."""
    mount.start()
    source = mount.home / "source"
    source.mkdir()
    for number in range(100):
        (source / f"file{number}").write_bytes(os.urandom(number * 100))

    mount.run("sh", "-ec", "git init -q; git add .; git commit -qm files", cwd=source).check_returncode()
    (mount.home / "fsx.toml").write_text(f"[weights]\n{FSX_WEIGHTS}")
    held = mount.open("held")
    mapped = mount.open("mapped")
    fcntl.flock(held, fcntl.LOCK_EX)
    mapped.truncate(1 << 20)
    mapping = mmap.mmap(mapped.fileno(), 0)
    mount.cleanup.callback(mapping.close)
    model = bytearray(1 << 20)

    def succeed(*command):
        result = mount.run(*command)
        assert result.returncode == 0, result.stdout[-2000:] + result.stderr[-2000:]

    def fsx():
        options = ["-q", "-f", mount.home / "fsx.toml", "-N", "500", "-P", mount.home]
        succeed("fsx", *options, "-S", str(fsx_runs.count + 1), mount.place / "fsx")

    def clone():
        succeed("git", "clone", "-q", "--no-hardlinks", source, mount.place / "clone")
        succeed("git", "-C", mount.place / "clone", "fsck", "--strict")
        succeed("diff", "-r", "-x", ".git", source, mount.place / "clone")
        shutil.rmtree(mount.place / "clone")

    def store():
        at = stores.count * 4099 % (len(model) - 8)
        value = os.urandom(8)
        model[at : at + 8] = mapping[at : at + 8] = value
        if stores.count % 20 == 0:
            # Unlike mmap.flush, this lets the other threads run.
            os.fsync(mapped.fileno())

    # The kernel passes every statfs on, so the longest one is at least as long as the longest pause.
    fsx_runs = Loop(fsx)
    clones = Loop(clone)
    stores = Loop(store)
    probe = Loop(lambda: os.statvfs(mount.place))
    takeovers = int(os.environ.get("TAKEOVERS", size(50, 8)))
    with fsx_runs, clones, stores, probe:
        for _ in range(takeovers):
            time.sleep(0.1)
            mount.take_over()
            assert is_locked(mount.other / "held")

    mapping.flush()
    assert (mount.other / "mapped").read_bytes() == model
    held.close()
    wait_for("the last close releases the lock", lambda: not is_locked(mount.other / "held"))

    log = (mount.home / "log").read_text()
    assert log.count("handed the mount over") == takeovers
    assert re.findall(".*(?:ERROR|WARN).*", log) == []
    print(f"{takeovers} takeovers, {fsx_runs.count} fsx, {clones.count} clones: pause {probe.longest:.3f} s")
    assert probe.longest < PAUSE_MAX


def test_open_files_and_directories(mount):
    mount.start()
    (mount.place / "cwd").mkdir()
    (mount.place / "removed").mkdir()
    names = {f"{number:0100}" for number in range(400)}
    for name in names:
        (mount.place / "cwd" / name).touch()

    shell = mount.spawn(
        "sh", "-c", "read -r _; ls | wc -l; pwd -P", cwd=mount.place / "cwd", stdin=subprocess.PIPE
    )
    removed = os.open(mount.place / "removed", os.O_RDONLY)
    mount.cleanup.callback(os.close, removed)
    (mount.place / "removed").rmdir()
    unlinked = mount.open("unlinked")
    appended = mount.open("appended", "ab")
    (mount.place / "unlinked").unlink()
    with os.scandir(mount.place / "cwd") as listing:
        listed = [next(listing).name]
        for _ in range(2):
            unlinked.write(b"u")
            appended.write(b"a")
            mount.take_over()
        listed += [entry.name for entry in listing]
    assert sorted(listed) == sorted(names)
    assert shell.communicate("\n", timeout=20)[0].split() == ["400", str(mount.place / "cwd")]

    os.posix_fadvise(unlinked.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    assert os.pread(unlinked.fileno(), 9, 0) == b"uu"
    with (mount.other / "appended").open("ab") as elsewhere:
        elsewhere.write(b"b")
    appended.write(b"c")
    assert (mount.other / "appended").read_bytes() == b"aabc"

    os.fchmod(removed, 0o700)
    assert os.fstat(removed).st_nlink == 0


def test_caches_stay_coherent(mount):
    """The new process must invalidate what the kernel cached under the old one."""
    (mount.other / "dir").mkdir()
    for name in ("data", "dir/gone"):
        (mount.other / name).write_text("old")
    mount.start()
    data = mount.open("data", "rb")
    for _ in range(2):
        assert os.pread(data.fileno(), 9, 0) == b"old"
        assert [path.stat().st_size for path in (mount.place / "dir").iterdir()] == [3]

    mount.take_over()
    (mount.other / "data").write_text("newer")
    (mount.other / "dir/gone").rename(mount.other / "dir/here")
    assert os.pread(data.fileno(), 9, 0) == b"newer"
    assert not (mount.place / "dir/gone").exists()
    assert [path.name for path in (mount.place / "dir").iterdir()] == ["here"]


def test_directory_that_moved_elsewhere(mount):
    """The kernel still has its former name, although the old process has invalidated that."""
    mount.start()
    for path in ("new/job", "ready", "done"):
        (mount.place / path).mkdir(parents=True)
    (mount.place / "new/job/input").write_text("x")
    (mount.other / "new/job").rename(mount.other / "ready/job")
    mount.take_over()
    (mount.place / "ready/job").rename(mount.place / "done/job")
    assert (mount.other / "done/job/input").read_text() == "x"


def test_blocked_lock_waiters(mount):
    mount.start()
    local = mount.open("local")
    fcntl.lockf(local, fcntl.LOCK_EX)
    with (mount.other / "remote").open("w") as remote:
        fcntl.flock(remote, fcntl.LOCK_EX)
        for_local = mount.waiter("lockf", "local")
        for_remote = mount.waiter("flock", "remote")
        early, late, killed = (mount.waiter("flock", "remote") for _ in range(3))
        early.send_signal(signal.SIGUSR1)
        mount.take_over()
        mount.take_over()
        mount.assert_prints(early, "interrupted")
        late.send_signal(signal.SIGUSR1)
        killed.kill()
        mount.assert_prints(late, "interrupted")
        assert killed.wait(10) == -signal.SIGKILL
        assert (for_local.poll(), for_remote.poll()) == (None, None)

    mount.assert_prints(for_remote, "locked")
    assert not is_locked(mount.other / "remote"), "the waiter has unlocked the file, and still has it open"
    fcntl.lockf(local, fcntl.LOCK_UN)
    mount.assert_prints(for_local, "locked")


def test_failing_new_process(mount, subtests):
    settings = mount.home / "client.toml"
    settings.write_text("")
    mount.start(options="config=client.toml")
    held = mount.open("held")
    fcntl.flock(held, fcntl.LOCK_EX)
    waiter = mount.waiter("flock", "held")
    settings.write_text("colour = 1")
    mount.assert_refused("client.toml.*colour.*keeps serving")
    settings.write_text("")
    causes = {
        "exits_early": "ended .exit status: 3",
        "unknown_version": "version 99 is not supported",
        "killed": "ended.*SIGKILL",
        "hangs": "no response in time",
    }
    old = mount.pid()
    for how, cause in causes.items():
        with subtests.test(how):
            program = mount.home / how
            program.write_text(
                f"#!/bin/sh\necho $$ >{program}.pid\nexec {sys.executable} {mock.__file__} {how}\n"
            )
            program.chmod(0o755)
            kind, body = mock.request(mount.control_socket(), program)
            assert kind == mock.FAILED
            assert re.search(cause, body.decode(errors="replace"))
            assert not Path("/proc", Path(f"{program}.pid").read_text().strip()).exists()
            (mount.place / how).write_text(how)
            assert (mount.other / how).read_text() == how
            assert (mount.pid(), waiter.poll(), is_locked(mount.other / "held")) == (old, None, True)

    mount.take_over()
    held.close()
    mount.assert_prints(waiter, "locked")


def test_unreachable_cluster(cluster, mount):
    mount.start()
    file = mount.open("file")
    for daemons, cause in (
        (CHUNKDS, "could not be flushed"),
        (["master-1"], "no master accepted|unreachable"),
    ):
        file.write(b"x")
        os.fsync(file.fileno())
        with cluster.frozen(*daemons):
            file.write(b"y")
            began = time.monotonic()
            mount.assert_refused(cause)
            assert time.monotonic() - began < 10
        os.fsync(file.fileno())

    mount.take_over()
    assert (mount.other / "file").read_bytes() == b"xyxy"


def test_reconnecting_session(cluster, mount):
    """The session also has no stream just after another takeover."""
    mount.start()
    old = mount.pid()
    with cluster.frozen("master-1"):
        wait_for(
            "the stream ends", lambda: "connection to the master broke" in (mount.home / "log").read_text()
        )
        command = mount.spawn("dfs-mount", "--takeover", mount.place)
        time.sleep(0.5)
    assert command.wait(30) == 0, command.stdout.read()
    assert mount.pid() != old


def test_deferred_error(cluster, mount):
    mount.start()
    file = mount.open("file")
    with cluster.frozen(*CHUNKDS):
        file.write(b"ours")
        freeze(mount.pid())
    try:
        (mount.other / "file").write_bytes(b"theirs")
    finally:
        os.kill(mount.pid(), signal.SIGCONT)
    wait_for("write-back fails", lambda: "conflicting data was saved" in (mount.home / "log").read_text())
    assert [copy.read_bytes() for copy in mount.place.glob(".dfs-conflicts-*/file.*")] == [b"ours"]
    # A close reports the error, and leaves it on the open file for the next fsync.
    for call in (lambda: os.close(os.dup(file.fileno())), lambda: os.fsync(file.fileno())):
        mount.take_over()
        with pytest.raises(OSError) as raised:
            call()
        assert raised.value.errno == errno.EIO

    mount.take_over()
    os.fsync(file.fileno())


def test_large_snapshot(mount):
    mount.start()
    files = int(os.environ.get("TAKEOVER_FILES", size(50000, 2000)))
    for number in range(files):
        directory = mount.place / str(number // 1000)
        if number % 1000 == 0:
            directory.mkdir()
        (directory / f"file{number}").touch(exist_ok=False)

    with Loop(lambda: os.statvfs(mount.place)) as probe:
        mount.take_over()
        time.sleep(0.05)
    items = int(re.search(r"items=(\d+)", (mount.home / "log").read_text())[1])
    print(f"{files} files, {items} inodes and leases: pause {probe.longest:.3f} s")
    assert items > files
    assert probe.longest < PAUSE_MAX


def test_service(mount):
    """As under systemd: in the foreground, with a notification socket and the log on standard error."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(mount.home / "notify"))
        manager.settimeout(20)
        environment = {**os.environ, "NOTIFY_SOCKET": str(mount.home / "notify")}
        arguments = ["--foreground", "--pid-file", mount.home / "pid", "-o", "noatime", mount.place]
        first = mount.spawn("dfs-mount", *arguments, env=environment)
        assert b"READY=1" in manager.recv(999)
        control = mount.control_socket()
        upgraded = shutil.copy(shutil.which("dfs-mount"), mount.home)
        for _ in range(2):
            mount.take_over(env={"PATH": str(mount.home)})
            assert manager.recv(999) == f"MAINPID={mount.pid()}\n".encode()
        assert first.wait(10) == 0
        process = Path(f"/proc/{mount.pid()}")
        assert (process / "exe").samefile(upgraded)
        assert (process / "cmdline").read_text().split("\0")[2:-1] == list(map(str, arguments))
        os.kill(mount.pid(), signal.SIGTERM)
        assert b"STOPPING=1" in manager.recv(999)
        log = first.communicate(timeout=30)[0]
    assert (log.count("took the mount over"), log.count("unmounting")) == (2, 1), log
    assert (mount.place.is_mount(), (mount.home / "pid").exists(), control.exists()) == (False, False, False)


def test_other_users_are_refused(mount):
    mount.start()
    program = shutil.copy(shutil.which("dfs-mount"), mount.home)
    mount.assert_refused("only root and the user", program=program, user=NOBODY)
    # The process checks its peer even if the socket is reachable.
    descriptor = os.open(mount.control_socket(), os.O_PATH)
    mount.cleanup.callback(os.close, descriptor)
    mount.control_socket().chmod(0o777)
    os.seteuid(NOBODY)
    try:
        kind, body = mock.request(f"/proc/self/fd/{descriptor}", program)
    finally:
        os.seteuid(0)
    assert kind == mock.FAILED
    assert b"neither root nor the mount's owner" in body


def test_unsupported_old_process(mount):
    """A process of release 0.1.0 has no control socket. One of a later release may use an unknown format."""
    mount.start()
    mount.control_socket().unlink()
    mount.assert_refused("does not support takeover")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(mount.control_socket()))
        mount.cleanup.callback(mount.control_socket().unlink)
        listener.listen()
        listener.settimeout(20)
        command = mount.spawn("dfs-mount", "--takeover", mount.place)
        with listener.accept()[0] as stream:
            mock.send(stream, mock.GREETING, version=2)
            assert re.search(r"\A.*version 2 is not supported.*\n\Z", command.communicate(timeout=20)[0])
    assert command.returncode == 1
