"""Every program has the threads and connections that it would have on 32 cores."""

import os
import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness import calls
from harness.actor import Actor
from harness.basics import MIB, run, size
from harness.loopback import Cluster

from ..mount import aio

STREAMS = 8
DATA = random.Random(1).randbytes(12 * MIB + 4099)


@pytest.fixture
def cluster(sandbox):
    cluster = Cluster(sandbox, settings={"chunk_size": "4MiB"})
    cluster.environment["TOKIO_WORKER_THREADS"] = str(2 * STREAMS)
    cluster.up()
    for name in ("writer", "reader"):
        cluster.mount(name, settings={"local_reads": False})
    return cluster


def write_files(top, pool):
    """Each file has its own length of writes, so that some straddle records."""

    def write(number):
        step = (number + 1) * 150_001
        with open(top / str(number), "wb", buffering=0) as file:
            for offset in range(0, len(DATA), step):
                file.write(DATA[offset : offset + step])
            os.fsync(file.fileno())

    return pool.map(write, range(STREAMS))


def are_whole(top, pool):
    return list(pool.map(lambda number: (top / str(number)).read_bytes() == DATA, range(STREAMS))) == [True] * STREAMS


def most_connections(cluster, name):
    """To one chunk daemon."""
    lines = run("ss", "-Htnp").stdout.splitlines()
    peers = [line.split()[4] for line in lines if f"pid={cluster.processes[name].pid}," in line]
    return max(peers.count(cluster.address[daemon]) for daemon in cluster.chunkds)


@pytest.mark.needs("ss")
def test_threads_and_connections_follow_the_workers(cluster):
    threads = [path.read_text() for path in Path(f"/proc/{cluster.processes['writer'].pid}/task").glob("*/comm")]
    assert sum(name.removeprefix("fuser-").strip().isdecimal() for name in threads) == STREAMS

    with ThreadPoolExecutor(STREAMS) as pool:
        list(write_files(cluster.place("writer"), pool))
        assert 2 < most_connections(cluster, "writer") <= STREAMS
        assert 2 < max(most_connections(cluster, name) for name in cluster.chunkds) <= STREAMS

        assert are_whole(cluster.place("reader"), pool)
        assert 2 < most_connections(cluster, "reader") <= STREAMS


def test_writers_survive_a_daemons_restart_and_a_takeover(cluster):
    with ThreadPoolExecutor(STREAMS) as pool:
        writes = write_files(cluster.place("writer"), pool)
        cluster.restart("chunkd-1")
        cluster.take_over("writer")
        list(writes)
        assert are_whole(cluster.place("reader"), pool)


def test_the_parts_of_a_long_direct_append_stay_in_order(cluster, request):
    data = DATA[: 6 * MIB]
    rounds = size(60, 6)
    program = Actor({})
    request.addfinalizer(program.kill)

    fd = program(os.open, cluster.place("writer") / "file", os.O_WRONLY | os.O_DIRECT | os.O_CREAT | os.O_APPEND)
    for _ in range(rounds):
        program(aio.write, fd, data, 0)
        assert program(aio.reap) == [len(data)]
    assert calls.read_file(cluster.place("reader") / "file").count(data) == rounds
