"""The cluster that `dfs local up` starts: with TLS, authentication, a mount and optionally a gateway."""

import contextlib
import os
import signal

from .basics import PROGRAMS, freeze, has_ended, thread_states, wait_for
from .commands import Commands
from .settings import toml


@contextlib.contextmanager
def frozen(*pids):
    try:
        freeze(*pids)
        wait_for("all their threads are stopped", lambda: all(thread_states(pid) == {"T"} for pid in pids))
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


class LocalCluster(Commands):
    """Its variables go into the sandbox's environment, so every program finds it. It is mounted at `top`."""

    programs = PROGRAMS
    environment = os.environ

    def __init__(self, sandbox, settings=None, *, gateway=False):
        self.work = sandbox.work
        self.home = sandbox.work / "home"
        self.logs = self.home / "log"
        self.top = sandbox.work / "mnt"
        self.settings = settings or {}
        self.has_gateway = gateway
        # What the last `dfs local up` printed.
        self.report = None
        sandbox.log_directories.append(self.logs)

    def up(self, *options):
        """Starts what is not running."""
        settings = "\n".join(f"{key} = {toml(value)}" for key, value in self.settings.items())
        arguments = ["--home", self.home, *options, *([] if self.has_gateway else ["--no-gateway"]), self.top]
        self.report = self.json("local", "up", *arguments, env=os.environ | {"DFS_MASTER_SETTINGS": settings})
        os.environ.update(self.report["environment"])
        return self

    def down(self, *options):
        self.dfs("local", "down", "--home", self.home, *options)

    def mount(self, name, options="rw"):
        """A further mount, in the background."""
        place = self.work / name
        place.mkdir(exist_ok=True)
        files = ["--pid-file", self.home / "run" / f"{name}.pid", "--log-file", self.logs / f"{name}.log"]
        self.run("dfs-mount", "-o", options, *files, place)
        return place

    def config(self, name):
        return self.home / "conf" / f"{name}.toml"

    def log(self, name):
        return (self.logs / f"{name}.log").read_text()

    def pid(self, name):
        return int((self.home / "run" / f"{name}.pid").read_text())

    def kill(self, *names):
        pids = [self.pid(name) for name in names]
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        wait_for(f"{names} have ended", lambda: all(map(has_ended, pids)))

    def frozen(self, *names):
        return frozen(*map(self.pid, names))
