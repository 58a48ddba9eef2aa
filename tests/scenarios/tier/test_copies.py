"""Drills and clones that use the original's bucket."""

import os
import re
import shutil
from types import SimpleNamespace

import pytest

from harness.garage import URL
from harness.loopback import Cluster

from .cold import configure_tier, tier_status

SETTINGS = {"replicas": 1, "session_ttl_s": 2, "compact_after_s": 1, "trash_s": 0}
SERVERS = ("master-1", "chunkd-1")


class Site(Cluster):
    """One master and one chunk daemon, with directories and ports of their own."""

    def __init__(self, sandbox, number, original=None):
        home = sandbox.work / f"site-{number}"
        logs = home / "log"
        logs.mkdir(parents=True)
        sandbox.log_directories.append(logs)
        if original:
            shutil.copy(original.key, home)
        super().__init__(SimpleNamespace(work=home, logs=logs, cleanup=sandbox.cleanup), 1, 1, SETTINGS)

        self.address = {"master-1": f"127.0.0.1:{7100 + number}", "chunkd-1": f"127.0.0.1:{7200 + number}"}
        self.environment["DFS_MASTERS"] = self.address["master-1"]
        for name in SERVERS:
            self.variables[name] = {"DFS_METRICS": "off"}
            self.configure(name)

    def upload(self, path):
        """Returns the file's text."""
        source = self.home / "source"
        source.write_text(os.urandom(1000).hex())
        self.dfs("put", source, path)
        self.dfs("set", "--tier", "cold", "--wait", path)
        return source.read_text()

    def restore(self, bucket, *options, **more):
        config = self.config("master-1")
        return self.run("dfs-master", "restore", "--config", config, URL, *bucket.options, *options, **more)

    def wait_deferred(self, cause):
        self.wait_shown(f"tier cold defers deletions: {cause}")
        assert "defers deletions" in self.dfs("tier", "ls").stdout
        assert "defers deletions" in self.dfs("--json", "jobs").stdout


@pytest.fixture
def original(sandbox, bucket):
    site = Site(sandbox, 1)
    site.up()
    configure_tier(site, bucket, "--backups-kept", "1", "--backup-every", "0")
    site.upload("/shared")
    site.dfs("tier", "backup", "cold")
    return site


def test_a_restored_cluster_adopts_only_without_the_original_and_then_gets_its_space(sandbox, bucket, original):
    (shared,) = bucket.objects()
    restored = Site(sandbox, 2, original)
    restored.restore(bucket)
    restored.up()
    restored.dfs("node", "drain", original.address["chunkd-1"])
    for options in ([], ["--others-are-gone"]):
        restored.refused(1, "led by 127.0.0.1:7101 still uses this tier", "tier", "adopt", "cold", *options)
    original.dfs("tier", "backup", "cold")
    original.wait_deferred("a copy of this cluster, led by 127.0.0.1:7102, is running")

    original.kill(*SERVERS)
    backups = bucket.objects(".complete").keys()
    restored.dfs("rm", "/shared")
    restored.wait_for("it adopts the tier", lambda: restored.succeeds("tier", "adopt", "cold"), interval=2)
    restored.dfs("tier", "backup", "cold")
    restored.wait_deferred("a silent copy .* 7days")
    assert {shared, *backups} <= bucket.objects("").keys()

    restored.dfs("tier", "adopt", "cold", "--others-are-gone")
    restored.run("dfs-master", "forget-newer", "--config", restored.config("master-1"))
    configure_tier(restored, bucket, "--backup-every", "5s")
    restored.wait_for("the space is back", lambda: not {shared, *backups} & bucket.objects("").keys(), interval=1)


def test_a_cloned_site_overwrites_nothing_and_a_restore_asks_which_is_meant(sandbox, bucket, original):
    original.kill(*SERVERS)
    before = bucket.objects("").keys()
    clone = Site(sandbox, 2, original)
    for name in SERVERS:
        shutil.copytree(original.data(name), clone.data(name))
    clone.up()
    texts = {clone: clone.upload("/new")}
    clone.dfs("rm", "/shared")
    clone.dfs("tier", "backup", "cold")
    clone.wait_deferred("a silent copy")
    assert before <= bucket.objects("").keys()

    texts[original] = original.up().upload("/new")
    for site in (original, clone):
        site.dfs("tier", "backup", "cold")
        site.wait_shown("tier cold shares its objects")
        assert site.dfs("cat", "/new").stdout == texts[site]
        assert tier_status(site)["state"] == "up"
    original.fsck(30)

    original.kill(*SERVERS)
    clone.kill(*SERVERS)
    restored = Site(sandbox, 3, original)
    refusal = restored.restore(bucket, check=False).stderr
    assert "several copies of this cluster" in refusal
    restored.restore(bucket, "--backup", re.search(r"--backup (\d+) \(led by 127.0.0.1:7101", refusal)[1])
    assert restored.up().dfs("cat", "/new").stdout == texts[original]
