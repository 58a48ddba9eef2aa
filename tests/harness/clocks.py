"""Servers with a wrong wall clock. libfaketime moves the clocks of single processes."""

from pathlib import Path

from .loopback import Cluster


def fake_clock(file):
    """The environment of a process whose wall clock is off by the time in this file."""
    return {
        "LD_PRELOAD": str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))),
        "FAKETIME_TIMESTAMP_FILE": str(file),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "NO_FAKE_STAT": "1",
    }


class FakeClockCluster(Cluster):
    """One master and one chunk daemon. The servers in `faked` share a clock that `set_clock` moves."""

    def __init__(self, sandbox, faked, **settings):
        super().__init__(sandbox, chunkds=1, settings={"replicas": 1} | settings)
        self.fake_clock = fake_clock(self.home / "clock")
        self.variables = dict.fromkeys(faked, self.fake_clock)
        self.set_clock(0)

    def set_clock(self, days):
        (self.home / "clock.new").write_text(f"{days:+}d\n")
        (self.home / "clock.new").rename(self.home / "clock")

    def reboot(self, days):
        self.kill(*self.processes)
        self.set_clock(days)
        self.up()
