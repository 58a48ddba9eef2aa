"""A mount fetches about what its programs use, and fetches it once."""

import mmap
import os
import random

import pytest

from harness.basics import MIB
from harness.disk_cache import CachedMount, served_bytes
from harness.forms import RecordingCluster, digest
from harness.settings import write_key

KIB = 1024
PAGE = 4096
CLIPS = 24
CLIP = MIB + 300 * KIB
SHARD = 64 * MIB
REMOTE = {"local_reads": False}


@pytest.fixture
def cluster(sandbox):
    cluster = RecordingCluster(sandbox, 1, 1, {"replicas": 1, "compact_after_s": 3600}).up()
    cluster.mount("writer")
    return cluster


def fetched_by(cluster, work):
    before = served_bytes(cluster)
    work()
    return served_bytes(cluster) - before


def read_headers(directory):
    for number in range(CLIPS):
        with open(directory / str(number), "rb", buffering=0) as file:
            assert len(file.read(PAGE)) == PAGE


def requests(cluster):
    return cluster.metric("reader", 'dfs_mount_chunk_reads_total{source="chunkd"}')


def test_a_header_costs_a_small_fetch(cluster):
    cluster.write("clips", [CLIP] * CLIPS)
    with cluster.reader() as top:
        assert 0 < fetched_by(cluster, lambda: read_headers(top / "clips")) <= CLIPS * 128 * KIB


def test_so_does_an_encrypted_or_coded_one(sandbox):
    key = write_key(sandbox.work / "wrapping.key")
    cluster = RecordingCluster(sandbox, 1, 3, {"replicas": 1, "wrapping_key_file": key, "encrypt": True}).up()
    cluster.mount("writer")
    cluster.write("coded", [CLIP] * CLIPS)
    cluster.stop("writer")
    cluster.set("-r", "--erasure", "2+1", "/coded")
    assert cluster.forms("/coded/0") == {"2+1"}

    with cluster.reader() as top:
        assert 0 < fetched_by(cluster, lambda: read_headers(top / "coded")) <= CLIPS * 128 * KIB
    cluster.compare()


def test_whole_files_take_one_request_each_however_short_the_reads(cluster):
    cluster.write("photos", [600 * KIB] * CLIPS)
    with cluster.reader() as top:
        for number in range(CLIPS):
            with open(top / f"photos/{number}", "rb", buffering=0) as file:
                while file.read(8 * KIB):
                    pass
        # The first file takes three, and some lie in two chunks.
        assert CLIPS <= requests(cluster) <= CLIPS + 8


@pytest.mark.parametrize(
    ("mode", "settings", "most"), [("exact", {}, 256 * KIB), ("kernel", {"readahead": "16KiB"}, 64 * KIB)]
)
def test_a_sample_of_a_mapping_costs_a_small_fetch(cluster, mode, settings, most):
    cluster.write("shards", [SHARD])
    data = (cluster.top / "shards/0").read_bytes()
    offsets = random.Random(1).sample(range(0, SHARD, 2 * MIB), 20)

    path = cluster.mount("reader", options=f"cache={mode}", settings=REMOTE | settings) / "shards/0"
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as shard:
        before = served_bytes(cluster)
        assert all(shard[at : at + PAGE] == data[at : at + PAGE] for at in offsets)
        assert 0 < served_bytes(cluster) - before <= len(offsets) * most


def test_interleaved_streams_in_one_file_get_whole_blocks(cluster):
    cluster.write("columns", [SHARD])
    data = (cluster.top / "columns/0").read_bytes()
    step = 128 * KIB

    with cluster.reader() as top, open(top / "columns/0", "rb") as file:
        for offset in range(0, SHARD // 4, step):
            for at in range(offset, SHARD, SHARD // 4):
                assert os.pread(file.fileno(), step, at) == data[at : at + step]
        assert SHARD // MIB <= requests(cluster) <= SHARD // step // 4


def passes(cluster, top, directory, count):
    """The bytes fetched in each pass."""
    names = [name for name in cluster.digests if name.startswith(directory)]

    def read():
        assert all(digest(top / name) == cluster.digests[name] for name in names)

    return [fetched_by(cluster, read) for _ in range(count)]


@pytest.mark.parametrize("files", [60, 1])
def test_a_memory_cache_keeps_most_of_a_slightly_larger_set(cluster, files):
    cluster.write("set", [120 * MIB // files] * files)
    other = cluster.write("other", [2 * MIB] * 30)
    top = cluster.mount("reader", options="noatime,read_cache=100MiB", settings=REMOTE)

    assert max(passes(cluster, top, "set", 4)[2:]) <= 60 * MIB
    first, second = passes(cluster, top, "other", 2)
    assert first >= other and second == 0


def test_a_disk_cache_keeps_most_of_a_slightly_larger_set(cluster):
    cluster.write("set", [2 * MIB] * 30)
    other = cluster.write("other", [2 * MIB] * 20)
    cache = CachedMount(cluster, cluster.home / "cache").mount(50 * MIB, "read_cache=0")

    def read(directory):
        fetched = cache.read(directory)
        cluster.wait_for("the queue is empty", lambda: cache.metric("queued_bytes") == 0)
        return fetched

    assert max([read("set") for _ in range(4)][2:]) <= 20 * MIB
    assert read("other") >= other
    assert read("other") == 0


def test_a_change_of_metadata_elsewhere_fetches_nothing_again(cluster):
    cluster.write("library", [8 * MIB])
    theirs = cluster.top / "library/0"
    data = theirs.read_bytes()
    changes = [
        lambda: os.link(theirs, cluster.top / "link"),
        lambda: theirs.chmod(0o600),
        lambda: os.chown(theirs, 1, 1),
        lambda: os.rename(cluster.top / "link", cluster.top / "moved"),
        lambda: os.utime(theirs, (1, 1)),
        lambda: os.setxattr(theirs, "user.colour", b"red"),
    ]

    path = cluster.mount("reader", settings=REMOTE) / "library/0"
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as library:
        assert library[:] == data
        before = requests(cluster)
        for change in changes:
            change()
            assert library[:] == data == path.read_bytes()
        assert requests(cluster) == before > 0

        # The same size and mtime prove nothing.
        with open(theirs, "r+b") as writer:
            writer.write(b"new")
        os.utime(theirs, (1, 1))
        assert library[:] == b"new" + data[3:] == path.read_bytes()
