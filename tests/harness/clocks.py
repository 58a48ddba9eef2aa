"""Servers with a wrong wall clock. libfaketime moves the clocks of single processes."""

from pathlib import Path

from .loopback import Cluster


class FakeClockCluster(Cluster):
    """One master and one chunk daemon. The servers in `faked` share a clock that `set_clock` moves."""

    def __init__(self, sandbox, faked, **settings):
        super().__init__(sandbox, chunkds=1, settings={"replicas": 1} | settings)
        self.fake_clock = {
            "LD_PRELOAD": str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))),
            "FAKETIME_TIMESTAMP_FILE": str(self.home / "clock"),
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "NO_FAKE_STAT": "1",
        }
        self.variables = dict.fromkeys(faked, self.fake_clock)
        self.set_clock(0)

    def set_clock(self, days):
        (self.home / "clock.new").write_text(f"{days:+}d\n")
        (self.home / "clock.new").rename(self.home / "clock")

    def reboot(self, days):
        self.kill(*self.processes)
        self.set_clock(days)
        self.up()
