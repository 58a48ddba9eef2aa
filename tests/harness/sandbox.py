"""A directory, an environment and a network namespace for one cluster.

The namespace has only a loopback device. So fixed ports are safe however many tests run at once, and no
client reaches another machine. It also tells which processes a test has started, even daemons.
"""

import contextlib
import os
import re
import shutil
import signal
import socket
import tempfile
from pathlib import Path
from unittest import SkipTest

from .basics import PROGRAMS, detach, has_ended, mount_points, need, run, wait_for
from .libc import LIBC, call_libc

CLONE_FS = 0x200
MNT_DETACH = 2
NAMESPACES = {"mnt": 0x20000, "uts": 0x4000000, "net": 0x40000000}
PREFIX = "dfs-test."
# Variables that would point a program at the caller's own cluster or account, by their beginnings.
FOREIGN_VARIABLES = (
    *("AWS_", "OTEL_", "RCLONE_", "RUST_LOG", "DFS_MASTER", "DFS_CHUNKD", "DFS_CREDENTIAL", "DFS_CONFIG"),
    *("DFS_AUTHORITY", "DFS_CLUSTER_KEY", "DFS_METRICS", "DFS_OTLP", "DFS_NO_GATEWAY"),
)


@contextlib.contextmanager
def new_namespace(kind):
    """Moves this thread, and the threads and processes that it starts."""
    with open(f"/proc/thread-self/ns/{kind}") as outer:
        call_libc("unshare", NAMESPACES[kind])
        try:
            yield
        finally:
            # A thread that shares its root directory cannot change its mount namespace.
            call_libc("unshare", CLONE_FS)
            call_libc("setns", outer.fileno(), NAMESPACES[kind])


def isolate_mounts():
    """Hides the mounts of concurrent tests from each other: `dfs sync` opens every mount that it sees."""
    call_libc("unshare", NAMESPACES["mnt"])
    run("mount", "--make-rprivate", "/")
    # These copies would keep the mounts of concurrent tests alive.
    for point in reversed(mount_points()):
        if f"/{PREFIX}" in str(point):
            LIBC.umount2(bytes(point), MNT_DETACH)


def kill_processes(network):
    """Kills the other processes in a sandbox's network namespace, and waits for their end."""
    killed = set()

    def none_is_left():
        for pid in {int(name) for name in os.listdir("/proc") if name.isdecimal()} - {os.getpid()}:
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/{pid}/ns/net") == network:
                    os.kill(pid, signal.SIGKILL)
                    killed.add(pid)
        was_empty = not killed
        killed.difference_update([pid for pid in killed if has_ended(pid)])
        return was_empty

    wait_for("the test's processes end", none_is_left)


def replace_environment(variables):
    os.environ.clear()
    os.environ.update(variables)


class Sandbox:
    """At its end it runs `cleanup`, kills all its processes, unmounts all in `work`, and removes that."""

    active = []

    def __enter__(self):
        if os.geteuid() != 0 or not os.access("/dev/fuse", os.W_OK):
            raise SkipTest("needs root and /dev/fuse")
        need("ip")

        parent = os.environ.get("DFS_TEST_DIR", "/var/tmp")
        self.work = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent)).resolve()
        self.logs = self.work / "log"
        self.log_directories = [self.logs]
        with contextlib.ExitStack() as stack:
            stack.callback(self._remove)
            stack.callback(os.chdir, os.getcwd())
            stack.callback(os.umask, os.umask(0o022))
            # Some tests act as other users.
            self.work.chmod(0o755)
            self.logs.mkdir()

            stack.callback(replace_environment, dict(os.environ))
            replace_environment(self._environment())

            stack.enter_context(new_namespace("uts"))
            socket.sethostname("dfs-test")
            stack.enter_context(new_namespace("net"))
            stack.callback(kill_processes, os.readlink("/proc/thread-self/ns/net"))
            run("ip", "link", "set", "lo", "up")

            self.active.append(self)
            stack.callback(self.active.remove, self)
            self.cleanup = stack.pop_all()
        return self

    def __exit__(self, *_):
        self.cleanup.close()

    def _environment(self):
        def is_foreign(name):
            return name.startswith(FOREIGN_VARIABLES) or name.lower().endswith("_proxy")

        git_config = self.work / "gitconfig"
        git_config.write_text("[user]\nname = test\nemail = test@example.net\n")
        return {name: value for name, value in os.environ.items() if not is_foreign(name)} | {
            "PATH": f"{PROGRAMS}:{os.environ['PATH']}",
            "DFS_BIN_DIR": str(PROGRAMS),
            "XDG_CONFIG_HOME": str(self.work / "xdg"),
            "XDG_STATE_HOME": str(self.work / "state"),
            "GIT_CONFIG_GLOBAL": str(git_config),
            "GIT_CONFIG_NOSYSTEM": "1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "NO_COLOR": "1",
        }

    def _remove(self):
        for point in reversed(mount_points()):
            if point.is_relative_to(self.work):
                detach(point, check=False)
        run("rm", "-rf", "--one-file-system", self.work)

    def private_mounts(self):
        """Enters a mount namespace, for a test that mounts outside `work`. Call it before any mount."""
        self.cleanup.enter_context(new_namespace("mnt"))

    def public_programs(self):
        """The programs, with a `dfs` that every user can run: the build directory may be closed to them."""
        directory = self.work / "bin"
        directory.mkdir()
        shutil.copy(PROGRAMS / "dfs", directory)
        for program in PROGRAMS.glob("dfs-*"):
            (directory / program.name).symlink_to(program)
        return directory

    def log_files(self):
        return sorted(path for directory in self.log_directories for path in directory.glob("*.log"))

    def keep_logs(self):
        """Copies the logs out of the sandbox. Returns their last complaints, and where the copy is."""
        lines = []
        for path in self.log_files():
            complaints = re.findall(r"(?m)^.*(?:WARN|ERROR|panic).*", path.read_text(errors="replace"))
            lines += [f"{path.stem}: {line[:300]}" for line in complaints[-5:]]

        kept = tempfile.mkdtemp(prefix="dfs-logs.", dir=self.work.parent)
        for directory in filter(Path.exists, self.log_directories):
            shutil.copytree(directory, kept / directory.relative_to(self.work), dirs_exist_ok=True)
        return "\n".join([*lines, f"logs: {kept}"])
