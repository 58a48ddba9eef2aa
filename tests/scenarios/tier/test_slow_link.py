"""A slow link to the bucket delays reads, but neither fails nor multiplies them."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.basics import MIB, size
from harness.forms import digest

from .cold import configure_tier


def move_to_tier(cluster, proxy, sizes):
    configure_tier(cluster, proxy, "--cache", "16MiB", "--backup-every", "0")
    total = cluster.write("cold", sizes)
    cluster.set("-r", "--tier", "cold", "/cold")
    proxy.downloaded = 0
    return total


def test_readers_share_the_link_and_download_each_block_once(cluster, proxy):
    total = move_to_tier(cluster, proxy, [size(16, 2) * MIB + 1] * 4)
    top = cluster.mount("reader")
    proxy.bytes_per_second = 0.75 * MIB

    with ThreadPoolExecutor(4) as readers:
        digests = list(readers.map(digest, [top / name for name in cluster.digests]))
    assert digests == list(cluster.digests.values())
    assert total <= proxy.downloaded <= 1.5 * total


def test_a_block_may_take_longer_than_the_timeouts_of_commands(cluster, proxy):
    total = move_to_tier(cluster, proxy, [MIB - 8192])
    top = cluster.mount("reader", options="hard")
    copy = cluster.home / "copy"
    # fsck downloads the block too, so it takes 20 s.
    proxy.bytes_per_second = MIB / 10

    commands = [("get", "/cold/0", copy), ("warm", "/cold"), ("fsck", "--deep")]
    with ThreadPoolExecutor(3) as pool:
        running = [pool.submit(cluster.dfs, "--timeout", 12, *command) for command in commands]
        assert digest(top / "cold/0") == cluster.digests["cold/0"]
        proxy.bytes_per_second = float("inf")
        for command in running:
            command.result()

    assert digest(copy) == cluster.digests["cold/0"]
    assert not cluster.status()["tiering"]["failed"]
    # For the readers, for fsck, and to verify the new upload, which fsck may also reach.
    assert proxy.downloaded <= 4.5 * total


def test_a_read_fails_when_the_link_dies_in_the_middle(cluster, proxy):
    move_to_tier(cluster, proxy, [MIB])
    proxy.bytes_per_second = MIB / 10

    with ThreadPoolExecutor(1) as pool:
        read = pool.submit(cluster.dfs, "--timeout", 5, "get", "/cold/0", cluster.home / "copy", timeout=90)
        cluster.wait_for("the download has begun", lambda: proxy.downloaded > MIB / 10)
        with proxy.link, pytest.raises(AssertionError, match="the data is lost or unreachable"):
            read.result()
