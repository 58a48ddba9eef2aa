"""Mounts with different views of their callers. The tests run as root in a private mount namespace."""

import multiprocessing
import os
import pwd
import shutil
import signal
import stat
import subprocess
import tempfile
from pathlib import Path

from harness.basics import mounted, run, wait_for

# fusermount3 needs a user with a name.
USER = pwd.getpwnam("daemon").pw_uid
TIMEOUT = 60
FORK = multiprocessing.get_context("fork")

AS_USER = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups"]
WITHOUT_PTRACE = ["setpriv", "--bounding-set=-sys_ptrace"]
OWN_PID_NAMESPACE = ["unshare", "--pid", "--fork", "--kill-child"]


class Worker:
    """Runs a function in a process of USER."""

    def __init__(self, function, *arguments):
        self.results, sender = FORK.Pipe(duplex=False)

        def main():
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            os.setgroups([])
            os.setgid(USER)
            os.setuid(USER)
            sender.send(function(*arguments))

        self.process = FORK.Process(target=main, daemon=True)
        self.process.start()
        sender.close()

    def result(self):
        assert self.results.poll(5 * TIMEOUT), "a worker hangs"
        return self.results.recv()


class Mount:
    """A foreground dfs-mount, started through the command `wrapper`."""

    def __init__(self, cluster, wrapper=(), options="rw", log=None):
        home = Path(tempfile.mkdtemp(dir=cluster.work))
        self.path = home / "mnt"
        self.path.mkdir()
        program = shutil.which("dfs-mount")
        credential = shutil.copy(os.environ["DFS_CREDENTIAL"], home)
        home.chmod(0o755)
        if wrapper == AS_USER:
            program = shutil.copy(program, home)
            for path in (home, self.path, credential):
                os.chown(path, USER, USER)

        command = [*wrapper, program, "--foreground", "-o", options, self.path]
        environment = os.environ | {"DFS_CREDENTIAL": credential, "XDG_CONFIG_HOME": str(home)}
        environment["XDG_STATE_HOME"] = str(home)
        with open(cluster.logs / "callers.log", "ab") as shared_log:
            self.process = subprocess.Popen(command, env=environment, stderr=log or shared_log, cwd="/")
        wait_for("the mount starts", lambda: self.is_mounted() or self.process.poll() is not None)
        assert self.is_mounted(), f"{command} failed"

    def is_mounted(self):
        return mounted(self.path)

    def children(self):
        return run("pgrep", "--parent", str(self.process.pid)).stdout.split()

    def close(self):
        try:
            if self.is_mounted():
                run("umount", "--no-canonicalize", "--internal-only", "--force", "--lazy", self.path)
            self.process.wait(TIMEOUT)
        finally:
            self.process.kill()


def provide_fuse_device(cluster):
    """Gives this mount namespace a /dev/fuse that USER can open, as most distributions have."""
    devices = Path(tempfile.mkdtemp(dir=cluster.work))
    run("mount", "-t", "tmpfs", "none", devices)
    os.mknod(devices / "fuse", stat.S_IFCHR | 0o600, os.stat("/dev/fuse").st_rdev)
    os.chown(devices / "fuse", USER, USER)
    run("mount", "--bind", devices / "fuse", "/dev/fuse")
