"""Chunk daemons answer at each other's addresses before the leader knows of it."""

import os
from concurrent.futures import ThreadPoolExecutor

from harness.basics import MIB, run
from harness.calls import write_synced
from harness.loopback import Cluster
from harness.samples import Samples


def swap_unnoticed(cluster):
    """The daemons find no master, so the leader fences nothing."""
    cluster.stop(*cluster.chunkds)
    cluster.address |= {"chunkd-1": cluster.address["chunkd-2"], "chunkd-2": cluster.address["chunkd-1"]}
    for name in cluster.chunkds:
        cluster.configure(name, {"masters": [cluster.address[name]]})
        for learned in cluster.data(name).glob("known-masters-*"):
            learned.unlink()
        logged = len(cluster.log(name))
        cluster.start(name)
        cluster.wait_logged(name, "chunk daemon started", logged)


def was_refused(cluster):
    return any(text in cluster.log("mount") for text in ("is not daemon", "is not among"))


def finish_after_swap(cluster, *command):
    """Lets the daemons reach the leader once the command has met a wrong one, or has ended."""
    swap_unnoticed(cluster)
    with ThreadPoolExecutor() as pool:
        # If this process had the file open, a starting daemon would inherit it and block in close().
        pending = pool.submit(run, *command)
        cluster.wait_for("a daemon answers", lambda: pending.done() or was_refused(cluster))
        cluster.stop(*cluster.chunkds)
        for name in cluster.chunkds:
            cluster.configure(name)
            cluster.start(name)

        pending.result()
    cluster.wait_ready()


def test_a_write_reaches_the_daemon_that_the_leader_lists(sandbox):
    check_a_write(sandbox, programs=None)


def check_a_write(sandbox, programs):
    cluster = Cluster(sandbox, chunkds=2, settings={"replicas": 1, "chunk_size": "1MiB"}).up()
    samples = Samples(cluster)
    top = cluster.mount(programs=programs)
    # This fills a chunk. The next write begins a spare one, which any daemon could store.
    write_synced(top / "a", samples.create("a", os.urandom(MIB)).read_bytes())

    finish_after_swap(cluster, "dd", f"if={samples.create('b')}", f"of={top / 'b'}", "bs=1M", "conv=fsync")
    cluster.stop("mount")
    samples.verify()
    assert was_refused(cluster)


def test_a_reader_does_not_take_its_chunk_for_lost(sandbox):
    cluster = Cluster(sandbox, chunkds=2, settings={"replicas": 1}).up()
    samples = Samples(cluster).put("a")
    top = cluster.mount(settings={"local_reads": False})
    finish_after_swap(cluster, "cmp", top / "a", samples.directory / "a")
    assert was_refused(cluster)
