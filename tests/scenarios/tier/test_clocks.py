"""A tier and wrong wall clocks."""

import re
import shutil
import time

import pytest

from harness.clocks import FakeClockCluster
from harness.garage import URL

from .cold import configure_tier

pytestmark = pytest.mark.needs("faketime")

TIMESTAMP = 'dfs_cluster_tier_backup_timestamp_seconds{tier="cold"}'


def test_backups_have_real_dates_after_the_time_was_ahead(sandbox, bucket):
    site = FakeClockCluster(sandbox, ["master-1", "chunkd-1"]).up()
    configure_tier(site, bucket, "--backups-kept", "1", "--backup-every", "0")
    site.reboot(30)
    site.dfs("tier", "backup", "cold", env=site.environment | site.fake_clock)
    future = bucket.objects("/backups-v1/").keys()

    site.reboot(0)
    site.wait_for("its date is back", lambda: 0 < site.metric("master-1", TIMESTAMP) <= time.time())
    began = int(time.time())
    site.dfs("tier", "backup", "cold")
    site.wait_for("the date is real", lambda: began <= site.metric("master-1", TIMESTAMP) <= time.time())
    site.wait_for("the older one is gone", lambda: not future & bucket.objects("/backups-v1/").keys(), interval=1)

    site.kill(*site.processes)
    shutil.rmtree(site.home / "data" / "master-1")
    restored = site.run("dfs-master", "restore", "--config", site.config("master-1"), URL, *bucket.options)
    assert re.search(r"backup 2, taken [1-9][0-9ms ]* ago", restored.stdout + restored.stderr)


@pytest.mark.parametrize("server", ["master-1", "chunkd-1"])
def test_a_refusal_of_the_bucket_names_the_clock(sandbox, bucket, server):
    site = FakeClockCluster(sandbox, [server]).up()
    configure_tier(site, bucket)
    site.set_clock(-2)

    cause = "clock is 2880 min behind the bucket's"
    site.wait_shown(cause)
    site.wait_logged(server, cause)
    assert cause in site.dfs("health", check=False).stdout
