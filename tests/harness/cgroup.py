"""A memory cgroup with a limit, in version 1 or 2."""

import re
from pathlib import Path
from unittest import SkipTest

from .basics import run, wait_for


def find_parent():
    """Where to make a cgroup, and the name of the file for its limit."""
    own = Path("/proc/self/cgroup").read_text()
    if match := re.search(r"(?m)^\d+:memory:(.*)", own):
        kind, limit_file = ["cgroup", "-O", "memory"], "memory.limit_in_bytes"
    else:
        match = re.search(r"(?m)^0::(.*)", own)
        kind, limit_file = ["cgroup2"], "memory.max"

    mounts = run("findmnt", "-n", "-o", "TARGET", "-t", *kind, check=False).stdout.split()
    if not match or not mounts:
        raise SkipTest("needs the memory controller of cgroups")

    directory = Path(mounts[0] + match[1])
    # In version 2, only the root can have both processes and children with limits.
    if limit_file == "memory.max" and match[1] != "/":
        directory = directory.parent
    return directory, limit_file


class MemoryCgroup:
    """Commands that begin with `wrapper` run one level below the limit, as the units of a slice do."""

    def __init__(self, sandbox, limit):
        parent, limit_file = find_parent()
        self.outer = parent / sandbox.work.name
        self.inner = self.outer / "inner"
        try:
            self.inner.mkdir(parents=True)
            sandbox.cleanup.callback(self._remove)
            (self.outer / limit_file).write_text(str(limit))
        except OSError as error:
            raise SkipTest(f"cannot limit a cgroup's memory: {error}") from error

        # With swap, the limit would only slow the processes down.
        for file in (self.inner / "memory.swappiness", self.outer / "memory.swap.max"):
            if file.exists():
                file.write_text("0")
        self.wrapper = ["sh", "-c", 'echo $$ >"$0" && exec "$@"', self.inner / "cgroup.procs"]

    def _remove(self):
        wait_for("the cgroup is empty", lambda: not (self.inner / "cgroup.procs").read_text())
        self.inner.rmdir()
        self.outer.rmdir()
