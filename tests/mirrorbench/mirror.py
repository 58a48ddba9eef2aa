"""Runs single passes between two sites, and measures them from outside."""

import json
import os
import select
import time
from dataclasses import dataclass

from harness.basics import run
from harness.sites import Sites

PATIENCE = 4 * 3600


@dataclass
class Pass:
    # What the mirror printed.
    report: dict
    # Of the whole command, which also connects to both clusters.
    seconds: float
    # Both count the packets' headers.
    link_bytes: int
    bytes_to_target: int


class Mirror:
    """Mirrors `top`, a directory in a mount of the source."""

    def __init__(self, sandbox, name, masters):
        self.sites = Sites(sandbox, name, masters).up()
        self.link = self.sites.link
        self.source = self.sites.source
        self.target = self.sites.target
        self.top = self.source.mount() / "work"
        self.top.mkdir()
        self.peak_kib = 0

    def sync(self):
        self.source.dfs("sync", self.source.place("mount"), timeout=PATIENCE)

    def run_pass(self):
        self.sync()
        carried = self.link.carried()
        delivered = self.link.carried(self.target.network)

        began = time.monotonic()
        self.target.spawn("mirror", self.sites.mirror_command("/work", "/copy"))
        self._wait_for_exit()
        seconds = time.monotonic() - began

        lines = self.target.log("mirror").splitlines()
        report = json.loads(next(line for line in reversed(lines) if line.startswith("{")))
        assert report["complete"], report
        bytes_to_target = self.link.carried(self.target.network) - delivered
        return Pass(report, seconds, self.link.carried() - carried, bytes_to_target)

    def _wait_for_exit(self):
        process = self.target.processes.pop("mirror")
        with open(os.pidfd_open(process.pid), "rb", buffering=0) as handle:
            assert select.select([handle], [], [], PATIENCE)[0], f"no pass within {PATIENCE} s"

        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        assert process.returncode == 0, self.target.log("mirror")[-2000:]
        # A child inherits its parent's peak, so this process must stay small.
        self.peak_kib = max(self.peak_kib, usage.ru_maxrss)

    def catch_up(self):
        """A pass that prepares a measurement."""
        with self.link.unshaped():
            return self.run_pass()

    def check(self, paths=(".",)):
        """Both sites have the same at these paths. No mount holds leases of the target during a pass."""
        copy = self.target.mount() / "copy"
        for path in paths:
            if (self.top / path).exists() or (copy / path).exists():
                run("diff", "--recursive", "--brief", self.top / path, copy / path, timeout=PATIENCE)
        self.target.stop("mount")
