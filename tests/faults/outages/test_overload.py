"""A node that moves more data than its processor can handle stays connected to the leader."""

import time
from pathlib import Path

import pytest

from harness.basics import need
from harness.calls import create
from harness.faults import kill, pause
from namespaces import run

STREAMS = 4
# A slow node moves a megabyte a second, so the streams outlast the load.
FILE_BYTES = 32 << 20
# Longer than a silent session lives.
LOAD_SECONDS = 30
BROKEN = "the connection to the master broke"


def restart_slow(cluster, nodes):
    need("cc")
    library = cluster.work / "slow_sockets.so"
    run("cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("slow_sockets.c"))

    for node in nodes:
        with kill(node):
            node.command = ["env", f"LD_PRELOAD={library}", "TOKIO_WORKER_THREADS=1", *node.command]
    cluster.wait_ready()


@pytest.mark.parametrize("slow", ["mount", "chunkds"])
def test_keep_alives_do_not_wait_behind_data(cluster, slow):
    cluster.start()
    mount = cluster.mount("hard")
    restart_slow(cluster, [mount] if slow == "mount" else cluster.chunkds)
    session = max(mount.sessions())

    actors = [mount.actor() for _ in range(STREAMS)]
    for number, actor in enumerate(actors):
        actor.begin(create, f"file-{number}", b"x" * FILE_BYTES)
    time.sleep(LOAD_SECONDS)

    assert not all(actor.has_returned() for actor in actors), "the load ended early"
    assert session in mount.sessions()
    assert BROKEN not in mount.log.read_text()
    assert "a chunk daemon is dead" not in cluster.masters[0].log.read_text()


def test_a_mount_does_not_take_its_own_pause_for_the_leaders_silence(cluster):
    cluster.start()
    mount = cluster.mount()
    actor = mount.actor()

    for number in range(3):
        with pause(mount):
            time.sleep(6)
        actor(create, f"file-{number}")

    assert "the master was silent" not in mount.log.read_text()
