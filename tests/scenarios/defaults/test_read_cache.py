"""The read cache of a mount grows with the free memory, and gives way under pressure."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.basics import MIB, memory, run, size, wait_for
from harness.cgroup import MemoryCgroup
from harness.loopback import Cluster

# More than the library's fixed cache holds.
LARGE = 320 * MIB
# It takes 32 MiB every 40 ms, and keeps it until its input ends.
HOG = """
import sys, time
held = []
for _ in range(int(sys.argv[1]) >> 25):
    held.append(b"x" * (1 << 25))
    time.sleep(0.04)
print("full", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def cgroup(sandbox):
    return MemoryCgroup(sandbox, 1024 * MIB)


@pytest.fixture
def cluster(sandbox, cgroup):
    """Its mounts end before the cgroup is removed."""
    return Cluster(sandbox, chunkds=1, settings={"replicas": 1}).up()


def store(cluster, length):
    """Makes /file, and returns its local copy."""
    source = cluster.home / "source"
    with open(source, "wb") as file:
        file.writelines(os.urandom(4096) * 256 for _ in range(length // MIB))
    cluster.dfs("put", source, "/file")
    return source


def verify(top, source):
    """Reads past the kernel's pages."""
    script = 'dd if="$0" iflag=direct bs=1M status=none | cmp - "$1"'
    run("sh", "-c", script, top / "file", source)


def mount_in(cgroup, cluster, name):
    cluster.metrics_ports[name] = 9500 + len(cluster.metrics_ports)
    return cluster.mount(name, options=f"metrics={cluster.metrics_ports[name]}", wrapper=cgroup.wrapper)


def fetches(cluster, name):
    series = [f'dfs_mount_chunk_reads_total{{source="{source}"}}' for source in ("chunkd", "short_circuit")]
    return sum(cluster.metric(name, one) for one in series)


def resident(cluster, name):
    return memory(Path(f"/proc/{cluster.processes[name].pid}"), "RssAnon")


def test_sixteen_mounts_that_read_at_once_stay_within_their_cgroup(cluster, cgroup):
    source = store(cluster, size(LARGE, 96 * MIB))
    names = [f"reader-{number}" for number in range(16)]
    tops = [mount_in(cgroup, cluster, name) for name in names]

    with ThreadPoolExecutor(len(tops)) as pool:
        list(pool.map(lambda top: verify(top, source), tops))

    assert [cluster.processes[name].poll() for name in names] == [None] * 16
    cached = [cluster.metric(name, "dfs_mount_block_cache_bytes") for name in names]
    assert min(cached) > 0 and sum(cached) < 1024 * MIB, cached


def test_it_holds_a_large_file_until_another_program_needs_the_memory(cluster, cgroup):
    source = store(cluster, LARGE)
    top = mount_in(cgroup, cluster, "reader")
    verify(top, source)

    # The cache grows in a thread of its own. If that is late, the first pass evicts a few blocks.
    cold = fetches(cluster, "reader")
    verify(top, source)
    warm = fetches(cluster, "reader")
    verify(top, source)
    assert fetches(cluster, "reader") == warm < 1.1 * cold
    assert resident(cluster, "reader") > LARGE

    command = [*cgroup.wrapper, sys.executable, "-c", HOG, str(832 * MIB)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as hog:
        assert hog.stdout.readline() == b"full\n"
        wait_for("the memory is returned", lambda: resident(cluster, "reader") < 96 * MIB)
        verify(top, source)
    assert hog.returncode == 0


def test_a_chosen_size_stays(cluster):
    source = store(cluster, 64 * MIB)
    chosen = {"option": {"options": "read_cache=32MiB"}, "setting": {"settings": {"read_cache": "32MiB"}}}

    for name, arguments in chosen.items():
        verify(cluster.mount(name, **arguments), source)
        assert 0 < cluster.metric(name, "dfs_mount_block_cache_bytes") <= 32 * MIB


def test_what_it_has_written_is_read_without_a_fetch(cluster):
    source = store(cluster, 8 * MIB)
    top = cluster.mount("writer")
    run("dd", f"if={source}", f"of={top}/file", "bs=100000", "conv=fsync")
    wait_for("it is committed", lambda: cluster.metric("writer", "dfs_mount_write_buffer_bytes") == 0)

    verify(top, source)
    assert fetches(cluster, "writer") == 0


def test_pages_of_a_local_chunk_file_are_read_once(cluster):
    source = store(cluster, 64 * MIB).read_bytes()
    # Too far apart to look sequential, and enough to make the chunk hot.
    offsets = [(number % 16 * 4 * MIB) + number // 16 * 65536 for number in range(1, 512)]
    top = cluster.mount("reader")

    def read_pages():
        fd = os.open(top / "file", os.O_RDONLY | os.O_DIRECT)
        try:
            assert all(os.pread(fd, 4096, at) == source[at : at + 4096] for at in offsets)
        finally:
            os.close(fd)
        return fetches(cluster, "reader")

    first = read_pages()
    assert cluster.metric("reader", 'dfs_mount_chunk_reads_total{source="short_circuit"}') > 0
    assert read_pages() == first
