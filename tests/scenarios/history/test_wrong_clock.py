"""Wrong wall clocks (I20). libfaketime moves the clocks of single processes."""

import os
import time
from datetime import datetime

import pytest

from harness.basics import run
from harness.clocks import FakeClockCluster

pytestmark = pytest.mark.needs("faketime")

DAY = 86_400


class Site(FakeClockCluster):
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


@pytest.mark.parametrize("days", [400, -400])
def test_a_master_ignores_its_wrong_clock_while_running_and_from_boot(sandbox, days):
    site = Site(sandbox, ["master-1"]).up()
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


def days_until(text):
    return round((datetime.fromisoformat(text).timestamp() - time.time()) / DAY)


def test_a_long_lock_of_a_clock_that_was_behind_lasts_its_period(sandbox):
    site = Site(sandbox, ["master-1", "chunkd-1"])
    site.reboot(-400)
    next_week = time.strftime("%F", time.gmtime(time.time() + 7 * DAY))
    site.refused(1, "give a duration", "snapshot", "create", "/", "dated", "--lock-until", next_week)
    site.dfs("snapshot", "create", "/", "long", "--lock-until", "100d")
    site.reboot(0)
    assert "(postponed)" in site.dfs("snapshot", "ls", "/").stdout
    assert days_until(site.json("snapshot", "ls", "/")[0]["lock_postponed_until"]) == 100

    site.dfs("snapshot", "lock", "/", "long", "--until", "1d")
    assert days_until(site.json("snapshot", "ls", "/")[0]["lock_postponed_until"]) == 100

    site.dfs("snapshot", "lock", "/", "long", "--until", "200d")
    (snapshot,) = site.json("snapshot", "ls", "/")
    assert (days_until(snapshot["locked_until"]), snapshot["lock_postponed_until"]) == (200, None)


def test_a_hold_of_the_future_lasts_its_period(sandbox):
    site = Site(sandbox, ["master-1", "chunkd-1"])
    site.reboot(400)
    ahead = site.environment | site.fake_clock
    run(*site.command("master-1"), "backup", "--keep", "2d", site.home / "backup", env=ahead)
    site.reboot(0)
    assert [days_until(hold["until"]) for hold in site.status()["backups"]] == [2]


def test_nothing_expires_at_a_second_start_with_a_wrong_clock(sandbox):
    site = Site(sandbox, ["master-1", "chunkd-1"]).up()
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
