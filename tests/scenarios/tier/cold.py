"""The tier "cold" of a test."""

from pathlib import Path

from harness.basics import MIB, size
from harness.garage import SECRET_KEY, URL


def configure_tier(cluster, bucket, *options):
    """The settings that are left out keep their values."""
    cluster.dfs("tier", "add", "cold", URL, *bucket.options, *options)


def tier_status(cluster):
    return cluster.status()["tiers"][0]


def write_cold_files(cluster):
    cluster.write("cold", size([100 * MIB + 1] * 4, [9 * MIB + 1] * 2), size(1000, 40))


def upload(cluster, bucket, name, *options):
    """Returns the new file's object."""
    before = bucket.objects().keys()
    cluster.write(name, [MIB])
    cluster.set("-r", "--tier", "cold", *options, f"/{name}")
    (new,) = bucket.objects().keys() - before
    return new


def assert_key_is_hidden(cluster):
    """The bucket's secret key is in no output and no log."""
    for command in (["status"], ["tier", "ls"], ["stat", "--chunks", "/cold/0"], ["audit"]):
        assert SECRET_KEY not in cluster.dfs("--json", *command).stdout
    for path in [*cluster.logs.iterdir(), *Path(cluster.home, "data").rglob("*.wal")]:
        assert SECRET_KEY.encode() not in path.read_bytes(), path
