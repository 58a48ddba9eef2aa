"""Wrong wall clocks (I20). libfaketime moves the clocks of single processes."""

import os
import time
from pathlib import Path

import pytest

from harness.basics import run
from harness.loopback import Cluster

pytestmark = pytest.mark.needs("faketime")

DAY = 86_400


class Site(Cluster):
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

    def make_history(self):
        self.dfs("mkdir", "/removed")
        self.dfs("rm", "-r", "/removed")
        self.dfs("snapshot", "create", "/", "locked", "--lock-until", "1d")
        run(*self.command("master-1"), "backup", "--keep", "1d", self.home / "backup")

    def check_history(self):
        # Every job that could delete it makes a pass.
        time.sleep(2.5)
        assert [entry["path"] for entry in self.json("trash", "ls", "/")] == ["/removed"]
        assert self.status()["backups"]
        self.refused(1, "locked", "snapshot", "rm", "/", "locked")


def days_ahead(directory):
    """The error of the time that a change gives to an existing directory."""
    (directory / os.urandom(4).hex()).mkdir()
    return round((directory.stat().st_mtime - time.time()) / DAY)


@pytest.mark.parametrize(("level", "days"), [(6, 400), (7, -400)])
def test_a_master_ignores_its_wrong_clock_while_running_and_from_boot(sandbox, level, days):
    site = Site(sandbox, ["master-1"], initial_level=level).up()
    site.make_history()

    site.set_clock(days)
    site.wait_shown("distrusts its clock")
    assert days_ahead(site.mount()) == 0

    site.stop("mount")
    site.reboot(days)
    assert days_ahead(site.mount()) == 0
    site.check_history()
    assert "/removed" in site.dfs("audit").stdout


def test_a_single_machine_keeps_its_history_and_returns_from_the_future(sandbox):
    site = Site(sandbox, ["master-1", "chunkd-1"]).up()
    site.make_history()

    site.reboot(400)
    mount = site.mount()
    assert days_ahead(mount) == 400
    site.check_history()

    site.set_clock(0)
    site.wait_for("the mount has the real time", lambda: days_ahead(mount) == 0, interval=1)
    site.wait_logged("master-1", "(?s)set it back.*no longer the leader.*leading")
    site.check_history()
    assert "/removed" in site.dfs("audit", "--since", "1h").stdout
    site.fsck()


def test_a_future_time_of_level_6_spares_locks_and_ends_with_the_upgrade(sandbox):
    site = Site(sandbox, ["master-1", "chunkd-1"], initial_level=6)
    site.reboot(60)
    site.reboot(0)
    site.wait_shown("file times stand still")
    site.make_history()
    site.refused(1, "locked", "snapshot", "rm", "/", "locked")

    site.dfs("cluster", "upgrade")
    mount = site.mount()
    site.wait_for("the time is back", lambda: days_ahead(mount) == 0, interval=0.5)
    site.check_history()
    site.fsck()


def test_level_6_expires_nothing_at_a_second_start_with_a_wrong_clock(sandbox):
    site = Site(sandbox, ["master-1", "chunkd-1"], initial_level=6).up()
    site.make_history()
    site.reboot(60)
    site.dfs("mkdir", "/during")
    site.reboot(60)
    site.check_history()


def test_a_daemon_that_rejects_every_token_is_suspect(sandbox):
    site = Site(sandbox, ["chunkd-1"]).up()
    site.set_clock(1)
    site.wait_for("it is suspect", lambda: site.status()["nodes"][0]["state"] == "suspect", interval=0.5)
    assert not site.succeeds("health")

    site.set_clock(0)
    site.wait_ready()


def test_a_lock_counts_from_the_cluster_time(sandbox):
    site = Site(sandbox, []).up()
    site.set_clock(-60)
    behind = site.environment | site.fake_clock
    site.dfs("snapshot", "create", "/", "locked", "--lock-until", "1d", env=behind)
    site.refused(1, "locked", "snapshot", "rm", "/", "locked")
