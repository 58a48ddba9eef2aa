"""One stream uses all daemons, and all disks of a daemon."""

import os

import pytest

from harness.basics import MIB, run
from harness.loopback import Cluster

pytestmark = pytest.mark.needs("tc")
# Less than a chunk, so that the stream has all its chunks open at once.
STREAM = 48 * MIB


@pytest.fixture
def slow_network(sandbox):
    """Returns a function that slows the sandbox's network, so that a writer has a backlog, also on a busy machine."""

    def limit(replicas):
        run("tc", "qdisc", "add", "dev", "lo", "root", "tbf", "rate", f"{16 * replicas}mibps", "burst", "1m", "latency", "100ms")

    return limit


def write_stream(path):
    data = os.urandom(STREAM)
    with open(path, "wb") as file:
        file.write(data)
        os.fsync(file.fileno())
    return data


def stored_in(directory):
    return sum(path.stat().st_size for path in directory.rglob("*.chunk"))


def test_one_stream_writes_to_all_daemons_and_reads_from_most(sandbox, slow_network):
    cluster = Cluster(sandbox, 1, 12).up()
    writer = cluster.mount("writer")
    reader = cluster.mount("reader", settings={"local_reads": False})
    slow_network(replicas=3)

    data = write_stream(writer / "stream")
    assert all(stored_in(cluster.data(name)) for name in cluster.chunkds)

    assert (reader / "stream").read_bytes() == data
    assert sum(cluster.metric(name, "dfs_chunkd_read_bytes_total") > 0 for name in cluster.chunkds) > 6


def test_one_stream_writes_to_all_disks_of_a_daemon(sandbox, slow_network):
    cluster = Cluster(sandbox, 1, 1, {"replicas": 1})
    disks = [cluster.data(f"disk-{number}") for number in range(4)]
    cluster.configure("chunkd-1", {"data": disks})
    mount = cluster.up().mount()
    slow_network(replicas=1)

    write_stream(mount / "stream")
    assert all(map(stored_in, disks))
