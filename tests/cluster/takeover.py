"""Takeovers of live mounts. takeover.sh starts the cluster and runs this."""

import contextlib
import errno
import fcntl
import mmap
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
import unittest
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import takeover_mock as mock

WORK = Path(os.environ["WORK"])
# A second mount of the cluster, which is never taken over.
OTHER = WORK / "mnt"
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


# Starts the commands. A child of this process would close the test's open files, and so flush them and consume their errors.
LAUNCHER = ProcessPoolExecutor(4)


def setUpModule():
    LAUNCHER.submit(os.getpid).result()


def run(*command, **options):
    return LAUNCHER.submit(subprocess.run, command, capture_output=True, text=True, timeout=120, **options).result()


def wait_for(condition, what, seconds=20):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.01)


def process_state(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0]
    except (FileNotFoundError, ProcessLookupError):
        return "X"


def has_ended(pid):
    return process_state(pid) in "ZX"


def is_locked(path):
    with path.open("r+") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


@contextlib.contextmanager
def frozen(pattern):
    pids = [int(path.read_text()) for path in (WORK / "home/run").glob(f"{pattern}.pid")]
    assert pids
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


class Loop(threading.Thread):
    """Repeats a step until the block ends, and records the longest one. The step's exception fails the block."""

    def __init__(self, step):
        super().__init__(daemon=True)
        self.step, self.stop, self.error, self.longest, self.count = step, False, None, 0.0, 0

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


class Takeover(unittest.TestCase):
    def setUp(self):
        name = self.id().rpartition(".")[2]
        self.home = WORK / "mounts" / name[:40]
        self.place, self.other = self.home / "mnt", OTHER / name
        self.place.mkdir(parents=True)
        self.other.mkdir()
        self.addCleanup(run, "dfs-mount", "--unmount", "--force", self.place)

    def mount(self, options="rw"):
        """Mounts the test's directory in the background. The paths are relative, and the new process starts in `/`."""
        options = f"subdir=/{self.other.name},{options}"
        result = run("dfs-mount", "-o", options, "--pid-file", "pid", "--log-file", "log", "mnt", cwd=self.home)
        self.assertEqual(result.returncode, 0, result.stderr)

    def pid(self):
        return int((self.home / "pid").read_text())

    def control_socket(self):
        device = self.place.stat().st_dev
        directory = "/run/dfs-mount" if os.geteuid() == 0 else f"/tmp/dfs-mount-{os.geteuid()}"
        return Path(directory, f"{os.major(device)}:{os.minor(device)}")

    def take_over(self, **options):
        old = self.pid()
        result = run("dfs-mount", "--takeover", self.place, **options)
        self.assertEqual((result.returncode, result.stderr), (0, ""))
        self.assertNotEqual(self.pid(), old)
        wait_for(lambda: has_ended(old), "the old process exits")

    def assert_refused(self, pattern, program="dfs-mount", **options):
        old = self.pid()
        result = run(program, "--takeover", self.place, **options)
        self.assertEqual((result.returncode, len(result.stderr.splitlines())), (1, 1), result.stderr)
        self.assertRegex(result.stderr, pattern)
        self.assertEqual(self.pid(), old)
        self.assertFalse(has_ended(old))

    def start(self, *command, **options):
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, **options)
        self.addCleanup(process.communicate, timeout=30)
        self.addCleanup(process.kill)
        return process

    def open(self, name, mode="w+b"):
        file = (self.place / name).open(mode, buffering=0)
        self.addCleanup(file.close)
        return file

    def waiter(self, call, name):
        process = self.start(sys.executable, "-c", WAITER, call, self.place / name, stdin=subprocess.PIPE)
        self.assertEqual(process.stdout.readline(), "waiting\n")
        wait_for(lambda: process_state(process.pid) == "S", "the lock request is sent")
        return process

    def assert_prints(self, process, text):
        self.assertTrue(select.select([process.stdout], [], [], 10)[0], "the process still waits")
        self.assertEqual(process.stdout.readline().strip(), text)

    def test_load(self):
        """Takeovers under fsx, git clones, a held lock and a shared mapping."""
        self.mount()
        source = self.home / "source"
        source.mkdir()
        for number in range(100):
            (source / f"file{number}").write_bytes(os.urandom(number * 100))
        run("sh", "-ec", "git init -q; git add .; git commit -qm files", cwd=source).check_returncode()
        (self.home / "fsx.toml").write_text(f"[weights]\n{FSX_WEIGHTS}")
        held, mapped = self.open("held"), self.open("mapped")
        fcntl.flock(held, fcntl.LOCK_EX)
        mapped.truncate(1 << 20)
        mapping = mmap.mmap(mapped.fileno(), 0)
        self.addCleanup(mapping.close)
        model = bytearray(1 << 20)

        def succeed(*command):
            result = run(*command)
            self.assertEqual(result.returncode, 0, result.stdout[-2000:] + result.stderr[-2000:])

        def fsx():
            options = ["-q", "-f", self.home / "fsx.toml", "-N", "500", "-P", self.home]
            succeed("fsx", *options, "-S", str(fsx_runs.count + 1), self.place / "fsx")

        def clone():
            succeed("git", "clone", "-q", "--no-hardlinks", source, self.place / "clone")
            succeed("git", "-C", self.place / "clone", "fsck", "--strict")
            succeed("diff", "-r", "-x", ".git", source, self.place / "clone")
            shutil.rmtree(self.place / "clone")

        def store():
            at, value = stores.count * 4099 % (len(model) - 8), os.urandom(8)
            model[at : at + 8] = mapping[at : at + 8] = value
            if stores.count % 20 == 0:
                # Unlike mmap.flush, this lets the other threads run.
                os.fsync(mapped.fileno())

        # The kernel passes every statfs on, so the longest one is at least as long as the longest pause.
        fsx_runs, clones, stores, probe = Loop(fsx), Loop(clone), Loop(store), Loop(lambda: os.statvfs(self.place))
        takeovers = int(os.environ["TAKEOVERS"])
        with fsx_runs, clones, stores, probe:
            for _ in range(takeovers):
                time.sleep(0.1)
                self.take_over()
                self.assertTrue(is_locked(self.other / "held"))
        mapping.flush()
        self.assertTrue((self.other / "mapped").read_bytes() == model)
        held.close()
        wait_for(lambda: not is_locked(self.other / "held"), "the last close releases the lock")
        log = (self.home / "log").read_text()
        self.assertEqual(log.count("handed the mount over"), takeovers)
        self.assertEqual(re.findall(".*(?:ERROR|WARN).*", log), [])
        print(f"{takeovers} takeovers, {fsx_runs.count} fsx runs, {clones.count} clones: longest pause {probe.longest:.3f} s")
        self.assertLess(probe.longest, PAUSE_MAX)

    def test_open_files_and_directories(self):
        self.mount()
        (self.place / "cwd").mkdir()
        (self.place / "removed").mkdir()
        names = {f"{number:0100}" for number in range(400)}
        for name in names:
            (self.place / "cwd" / name).touch()
        shell = self.start("sh", "-c", "read -r _; ls | wc -l; pwd -P", cwd=self.place / "cwd", stdin=subprocess.PIPE)
        removed = os.open(self.place / "removed", os.O_RDONLY)
        self.addCleanup(os.close, removed)
        (self.place / "removed").rmdir()
        unlinked, appended = self.open("unlinked"), self.open("appended", "ab")
        (self.place / "unlinked").unlink()
        with os.scandir(self.place / "cwd") as listing:
            listed = [next(listing).name]
            for _ in range(2):
                unlinked.write(b"u")
                appended.write(b"a")
                self.take_over()
            listed += [entry.name for entry in listing]
        self.assertCountEqual(listed, names)
        self.assertEqual(shell.communicate("\n", timeout=20)[0].split(), ["400", str(self.place / "cwd")])
        os.posix_fadvise(unlinked.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        self.assertEqual(os.pread(unlinked.fileno(), 9, 0), b"uu")
        with (self.other / "appended").open("ab") as elsewhere:
            elsewhere.write(b"b")
        appended.write(b"c")
        self.assertEqual((self.other / "appended").read_bytes(), b"aabc")
        os.fchmod(removed, 0o700)
        self.assertEqual(os.fstat(removed).st_nlink, 0)

    def test_caches_stay_coherent(self):
        """The new process must invalidate what the kernel cached under the old one."""
        (self.other / "dir").mkdir()
        for name in ("data", "dir/gone"):
            (self.other / name).write_text("old")
        self.mount()
        data = self.open("data", "rb")
        for _ in range(2):
            self.assertEqual(os.pread(data.fileno(), 9, 0), b"old")
            self.assertEqual([path.stat().st_size for path in (self.place / "dir").iterdir()], [3])
        self.take_over()
        (self.other / "data").write_text("newer")
        (self.other / "dir/gone").rename(self.other / "dir/here")
        self.assertEqual(os.pread(data.fileno(), 9, 0), b"newer")
        self.assertFalse((self.place / "dir/gone").exists())
        self.assertEqual([path.name for path in (self.place / "dir").iterdir()], ["here"])

    def test_directory_that_moved_elsewhere(self):
        """The kernel still has its former name, although the old process has invalidated that."""
        self.mount()
        for path in ("new/job", "ready", "done"):
            (self.place / path).mkdir(parents=True)
        (self.place / "new/job/input").write_text("x")
        (self.other / "new/job").rename(self.other / "ready/job")
        self.take_over()
        (self.place / "ready/job").rename(self.place / "done/job")
        self.assertEqual((self.other / "done/job/input").read_text(), "x")

    def test_blocked_lock_waiters(self):
        self.mount()
        local = self.open("local")
        fcntl.lockf(local, fcntl.LOCK_EX)
        with (self.other / "remote").open("w") as remote:
            fcntl.flock(remote, fcntl.LOCK_EX)
            for_local, for_remote = self.waiter("lockf", "local"), self.waiter("flock", "remote")
            early, late, killed = (self.waiter("flock", "remote") for _ in range(3))
            early.send_signal(signal.SIGUSR1)
            self.take_over()
            self.take_over()
            self.assert_prints(early, "interrupted")
            late.send_signal(signal.SIGUSR1)
            killed.kill()
            self.assert_prints(late, "interrupted")
            self.assertEqual(killed.wait(10), -signal.SIGKILL)
            self.assertEqual((for_local.poll(), for_remote.poll()), (None, None))
        self.assert_prints(for_remote, "locked")
        self.assertFalse(is_locked(self.other / "remote"), "the waiter has unlocked the file, and still has it open")
        fcntl.lockf(local, fcntl.LOCK_UN)
        self.assert_prints(for_local, "locked")

    def test_failing_new_process(self):
        settings = self.home / "client.toml"
        settings.write_text("")
        self.mount(options="config=client.toml")
        held = self.open("held")
        fcntl.flock(held, fcntl.LOCK_EX)
        waiter = self.waiter("flock", "held")
        settings.write_text("colour = 1")
        self.assert_refused("client.toml.*colour.*keeps serving")
        settings.write_text("")
        causes = {
            "exits_early": "ended .exit status: 3",
            "unknown_version": "version 99 is not supported",
            "killed": "ended.*SIGKILL",
            "hangs": "no response in time",
        }
        old = self.pid()
        for how, cause in causes.items():
            with self.subTest(how):
                program = self.home / how
                program.write_text(f"#!/bin/sh\necho $$ >{program}.pid\nexec {sys.executable} {mock.__file__} {how}\n")
                program.chmod(0o755)
                kind, body = mock.request(self.control_socket(), program)
                self.assertEqual(kind, mock.FAILED)
                self.assertRegex(body.decode(errors="replace"), cause)
                self.assertFalse(Path("/proc", Path(f"{program}.pid").read_text().strip()).exists())
                (self.place / how).write_text(how)
                self.assertEqual((self.other / how).read_text(), how)
                self.assertEqual((self.pid(), waiter.poll(), is_locked(self.other / "held")), (old, None, True))
        self.take_over()
        held.close()
        self.assert_prints(waiter, "locked")

    def test_unreachable_cluster(self):
        self.mount()
        file = self.open("file")
        for daemons, cause in (("chunkd-*", "could not be flushed"), ("master-*", "no master accepted|unreachable")):
            file.write(b"x")
            os.fsync(file.fileno())
            with frozen(daemons):
                file.write(b"y")
                began = time.monotonic()
                self.assert_refused(cause)
                self.assertLess(time.monotonic() - began, 10)
            os.fsync(file.fileno())
        self.take_over()
        self.assertEqual((self.other / "file").read_bytes(), b"xyxy")

    def test_reconnecting_session(self):
        """The session also has no stream just after another takeover."""
        self.mount()
        old = self.pid()
        with frozen("master-*"):
            wait_for(lambda: "connection to the master broke" in (self.home / "log").read_text(), "the stream ends")
            command = self.start("dfs-mount", "--takeover", self.place)
            time.sleep(0.5)
        self.assertEqual(command.wait(30), 0, command.stdout.read())
        self.assertNotEqual(self.pid(), old)

    def test_deferred_error(self):
        self.mount()
        file = self.open("file")
        with frozen("chunkd-*"):
            file.write(b"ours")
            os.kill(self.pid(), signal.SIGSTOP)
        try:
            (self.other / "file").write_bytes(b"theirs")
        finally:
            os.kill(self.pid(), signal.SIGCONT)
        wait_for(lambda: "conflicting data was saved" in (self.home / "log").read_text(), "write-back fails")
        self.assertEqual([copy.read_bytes() for copy in self.place.glob(".dfs-conflicts-*/file.*")], [b"ours"])
        # A close reports the error, and leaves it on the open file for the next fsync.
        for call in (lambda: os.close(os.dup(file.fileno())), lambda: os.fsync(file.fileno())):
            self.take_over()
            with self.assertRaises(OSError) as raised:
                call()
            self.assertEqual(raised.exception.errno, errno.EIO)
        self.take_over()
        os.fsync(file.fileno())

    def test_large_snapshot(self):
        self.mount()
        files = int(os.environ["TAKEOVER_FILES"])
        for number in range(files):
            directory = self.place / str(number // 1000)
            if number % 1000 == 0:
                directory.mkdir()
            (directory / f"file{number}").touch(exist_ok=False)
        with Loop(lambda: os.statvfs(self.place)) as probe:
            self.take_over()
            time.sleep(0.05)
        items = int(re.search(r"items=(\d+)", (self.home / "log").read_text())[1])
        print(f"{files} files, {items} inodes and leases: pause {probe.longest:.3f} s")
        self.assertGreater(items, files)
        self.assertLess(probe.longest, PAUSE_MAX)

    def test_service(self):
        """As under systemd: in the foreground, with a notification socket and the log on standard error."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.bind(str(self.home / "notify"))
            manager.settimeout(20)
            environment = {**os.environ, "NOTIFY_SOCKET": str(self.home / "notify")}
            arguments = ["--foreground", "--pid-file", self.home / "pid", "-o", "noatime", self.place]
            first = self.start("dfs-mount", *arguments, env=environment)
            self.assertIn(b"READY=1", manager.recv(999))
            control, upgraded = self.control_socket(), shutil.copy(shutil.which("dfs-mount"), self.home)
            for _ in range(2):
                self.take_over(env={"PATH": str(self.home)})
                self.assertEqual(manager.recv(999), f"MAINPID={self.pid()}\n".encode())
            self.assertEqual(first.wait(10), 0)
            process = Path(f"/proc/{self.pid()}")
            self.assertTrue((process / "exe").samefile(upgraded))
            self.assertEqual((process / "cmdline").read_text().split("\0")[2:-1], list(map(str, arguments)))
            os.kill(self.pid(), signal.SIGTERM)
            self.assertIn(b"STOPPING=1", manager.recv(999))
            log = first.communicate(timeout=30)[0]
        self.assertEqual((log.count("took the mount over"), log.count("unmounting")), (2, 1), log)
        self.assertEqual((self.place.is_mount(), (self.home / "pid").exists(), control.exists()), (False, False, False))

    @unittest.skipUnless(os.geteuid() == 0, "needs root: another user")
    def test_other_users_are_refused(self):
        self.mount()
        program = shutil.copy(shutil.which("dfs-mount"), self.home)
        self.assert_refused("only root and the user", program=program, user=NOBODY)
        # The process checks its peer even if the socket is reachable.
        descriptor = os.open(self.control_socket(), os.O_PATH)
        self.addCleanup(os.close, descriptor)
        self.control_socket().chmod(0o777)
        os.seteuid(NOBODY)
        try:
            kind, body = mock.request(f"/proc/self/fd/{descriptor}", program)
        finally:
            os.seteuid(0)
        self.assertEqual(kind, mock.FAILED)
        self.assertIn(b"neither root nor the mount's owner", body)

    def test_unsupported_old_process(self):
        """A process of release 9fe006f has no control socket. One of a later release may use an unknown format."""
        self.mount()
        self.control_socket().unlink()
        self.assert_refused("does not support takeover")
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(self.control_socket()))
            self.addCleanup(self.control_socket().unlink)
            listener.listen()
            listener.settimeout(20)
            command = self.start("dfs-mount", "--takeover", self.place)
            with listener.accept()[0] as stream:
                mock.send(stream, mock.GREETING, version=2)
                self.assertRegex(command.communicate(timeout=20)[0], r"\A.*version 2 is not supported.*\n\Z")
        self.assertEqual(command.returncode, 1)


if __name__ == "__main__":
    unittest.main()
