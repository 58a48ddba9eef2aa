"""Faults of a NetworkedCluster. Each lasts for a `with` block, and fails unless it took effect."""

import signal
from contextlib import contextmanager

from namespaces import IN, OUT

from .basics import freeze, wait_for


@contextmanager
def cut(node, peers=()):
    """Drops the node's packets: all of them, or those to and from some peers."""
    network = node.cluster.network
    rules = [IN, OUT]
    if peers:
        addresses = ", ".join(network.address[peer.name] for peer in peers)
        rules = [("input", f"ip saddr {{ {addresses} }}"), ("output", f"ip daddr {{ {addresses} }}")]

    network.cut(node.name, rules)
    yield
    wait_for(f"the cut of {node.name} drops a packet", lambda: any(network.dropped(node.name)))
    network.mend(node.name)


@contextmanager
def pause(node):
    node.assert_running()
    freeze(node.process.pid)
    yield
    node.process.send_signal(signal.SIGCONT)


@contextmanager
def kill(node):
    node.assert_running()
    node.kill()
    yield
    node.start()


@contextmanager
def reboot(chunkd):
    """A clean stop as under systemd, which asks for maintenance. Another fault may hide the leader."""
    logged = chunkd.log.stat().st_size
    assert chunkd.stop() == 0
    assert b"for maintenance" in chunkd.log.read_bytes()[logged:]
    yield

    logged = chunkd.log.stat().st_size
    chunkd.start()
    wait_for(f"{chunkd.name} has started", lambda: b"daemon started" in chunkd.log.read_bytes()[logged:])


def replace_leader(cluster):
    leader = cluster.leader()
    with kill(leader):
        assert cluster.leader() is not leader


@contextmanager
def dormant(mount, election=None):
    """Cuts a mount off until its session has expired, with an election "before" or "after" the expiry."""
    assert mount.sessions()
    with cut(mount):
        if election == "before":
            replace_leader(mount.cluster)
        mount.wait_expired()
        if election == "after":
            replace_leader(mount.cluster)
        yield
    mount.wait_reconnected()
