"""Whom a lost lock stops after a crash of the mount, and where the mount cannot see its callers."""

import os
import signal

import pytest

from harness.actor import Actor
from harness.basics import freeze, run, wait_for
from harness.calls import can_lock, create, lock, write_synced
from harness.loopback import Cluster


@pytest.fixture
def cluster(sandbox):
    return Cluster(sandbox, chunkds=1, settings={"replicas": 1, "session_ttl_s": 7}).up()


def test_a_crash_stops_the_command_under_a_lock_but_not_its_script(cluster, sandbox):
    top = cluster.mount("own", options="recover")
    crashed = cluster.processes.pop("own")
    script = f"""echo kept >data; sync data
        flock lock sh -c 'kill -KILL {crashed.pid}
            until grep -q "recovered the mount" {cluster.logs}/own.log; do sleep 0.2; done
            echo late >data || mkdir late || echo stopped'
        echo fine >other && echo "goes on"; cat data"""

    actor = Actor({})
    sandbox.cleanup.callback(actor.kill)
    actor(os.chdir, top)
    actor.begin(run, "bash", "-c", script)
    crashed.wait(60)
    cluster.spawn("own", crashed.args)
    assert actor.result().stdout == "stopped\ngoes on\nkept\n"


def test_outside_the_mounts_pid_namespace_a_lock_stops_only_its_user(cluster, sandbox):
    top = cluster.mount("own", options="allow_other", wrapper=["unshare", "--pid", "--kill-child"])
    other = cluster.mount("other")
    top.chmod(0o777)
    holder, neighbour = Actor({}), Actor({})
    for actor in (holder, neighbour):
        sandbox.cleanup.callback(actor.kill)
        actor(os.chdir, top)
        # This imports the module, which another user may be unable to read.
        actor(write_synced, "first", b"")
    neighbour(os.setuid, 1000)
    held = holder(create, "lock")
    holder(lock, held, "flock")

    process = int(run("pgrep", "--oldest", "--parent", str(cluster.processes["own"].pid)).stdout)
    freeze(process)
    wait_for("the lock is free", lambda: can_lock(other / "lock", "flock"))
    os.kill(process, signal.SIGCONT)
    cluster.wait_logged("own", "a lock was lost")

    assert holder.error_of(write_synced, "data", b"late") == "EIO"
    neighbour(write_synced, "unrelated", b"fine")
    holder.error_of(os.close, held)
    holder(write_synced, "data", b"again")
