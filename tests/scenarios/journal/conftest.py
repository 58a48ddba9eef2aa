"""A cluster with short sessions, and a mount on it that ends with changes that the cluster lacks."""

import contextlib
import os
import signal

import pytest

from harness.actor import Actor
from harness.basics import detach
from harness.local import LocalCluster
from harness.settings import write_key

from . import programs

MASTER = "master-1"
DAEMON = "chunkd-1"


class Machine:
    """The mount `own`. The cluster's first mount, at `cluster.top`, stands for another machine."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.program = Actor({})
        self.state = cluster.work / "state"
        self.options = "norecover"
        self.top = None
        self.stopped = None

    def mount(self, options=None):
        self.options = options or self.options
        self.top = self.cluster.mount("own", self.options)

    def log(self):
        return self.cluster.log("own")

    def leave_unstored(self, server=DAEMON, work=programs.copy_files):
        """Stops a server and does the work. Returns its directory's name, once none of its calls has waited."""
        self.stopped = self.cluster.pid(server)
        for attempt in range(10):
            name = f"work-{attempt}"
            self.program.begin(programs.after_stopping, self.stopped, work, self.top / name)
            is_prompt = self.program.has_returned(1.5)
            while not self.program.has_returned(0.2):
                self.continue_server()

            # On a soft mount, a call that waits fails.
            with contextlib.suppress(TimeoutError):
                self.program.result()
                if is_prompt:
                    return name
            self.continue_server()
        pytest.fail("the calls wait for the cluster")

    def continue_server(self):
        os.kill(self.stopped, signal.SIGCONT)

    def crash(self):
        self.cluster.kill("own")
        detach(self.top)

    def contents(self, name):
        return self.program(programs.contents, self.top / name)

    def conflicts(self):
        """The saved copies, by the names of their files."""
        saved = self.program(programs.contents, self.top)
        copies = {path: data for path, data in saved.items() if ".dfs-conflicts-" in path}
        return {os.path.basename(path).rsplit(".", 1)[0]: data for path, data in copies.items()}

    def segments(self):
        return sorted(self.state.glob("dfs/dfs-journal-*/*/*"))


@pytest.fixture
def cluster(sandbox):
    settings = {"session_ttl_s": 7, "wrapping_key_file": str(write_key(sandbox.work / "wrapping.key"))}
    return LocalCluster(sandbox, settings).up("--chunkds", 1)


@pytest.fixture
def machine(cluster):
    return Machine(cluster)
