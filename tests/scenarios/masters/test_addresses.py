"""Servers change their addresses, and a running copy of a master does not take its place."""

import pytest

from harness.basics import poll, run
from harness.loopback import Cluster
from harness.samples import Samples

from .group import Group

WITHOUT_PEERS = {"peers": None, "bootstrap": False}


def move(cluster, *names, changes=None):
    """Gives stopped servers new addresses, and rewrites only their settings."""
    for name in names:
        cluster.address[name] = cluster.address[name].replace("127.0.0.1", "127.0.0.2")
    for name in names:
        cluster.configure(name, changes)
    cluster.environment["DFS_MASTERS"] = ",".join(cluster.address[name] for name in cluster.masters)


def wait_recorded(cluster, *names):
    def is_recorded(name):
        return any(f'"{cluster.address[name]}")' in cluster.log(master) for master in cluster.masters)

    cluster.wait_for("a leader records the addresses", lambda: all(map(is_recorded, names)))


def test_masters_move_in_turn_while_their_peers_list_the_old_addresses(sandbox):
    group = Group(sandbox).up()
    for name in group.masters:
        settings = group.config(name).read_text()
        old_address = group.address[name]
        group.kill(name)
        move(group, name)
        group.config(name).write_text(settings.replace(old_address, group.address[name]))
        group.wait_ready()
        term = group.status()["term"]
        group.start(name)
        wait_recorded(group, name)
        group.wait_replicated()
        # Futile elections during the move would add about ten. A busy machine may cause one or two.
        assert group.status()["term"] - term < 4

    group.kill(*group.masters)
    group.start("master-1", "master-2")
    group.wait_ready()
    group.dfs("mkdir", "/after")


def test_one_of_two_masters_moves(sandbox):
    group = Group(sandbox).up()
    group.dfs("master", "remove", 3)
    group.kill("master-2", "master-3")
    move(group, "master-2", changes=WITHOUT_PEERS)
    group.start("master-2")
    wait_recorded(group, "master-2")
    group.dfs("mkdir", "/after")


@pytest.mark.parametrize("masters", [1, 3])
def test_all_servers_move_and_need_peers_only_once(sandbox, masters):
    cluster = Cluster(sandbox, masters=masters, chunkds=1, settings={"replicas": 1}).up()
    samples = Samples(cluster).put("a")
    cluster.wait_replicated()
    cluster.kill(*cluster.processes)
    move(cluster, *cluster.address)
    cluster.up()
    wait_recorded(cluster, *cluster.masters)
    cluster.wait_replicated()

    cluster.kill(*cluster.masters)
    for name in cluster.masters:
        cluster.configure(name, WITHOUT_PEERS)
    cluster.configure_extra_master("master-4", {"join": True})
    cluster.start(*cluster.masters, "master-4")
    cluster.wait_ready()
    cluster.wait_logged("master-4", "serving")
    cluster.dfs("master", "add", cluster.address["master-4"], "--wait", 30)
    samples.put("b").verify()


def test_chunk_daemons_swap_addresses_under_a_mount(sandbox):
    cluster = Cluster(sandbox, chunkds=2, settings={"replicas": 1}).up()
    samples = Samples(cluster).put("a", "b")
    top = cluster.mount(settings={"local_reads": False})
    (top / "c").write_bytes(samples.create("c").read_bytes())
    cluster.dfs("sync", top)

    cluster.stop(*cluster.chunkds)
    cluster.address |= {"chunkd-1": cluster.address["chunkd-2"], "chunkd-2": cluster.address["chunkd-1"]}
    for name in cluster.chunkds:
        cluster.configure(name)
        logged = len(cluster.log(name))
        cluster.start(name)
        cluster.wait_logged(name, "attached to the master", logged)

    # The mount has an open chunk and spare ones, with the former addresses.
    assert "fencing chunks with outdated addresses" in cluster.log("master-1")
    (top / "d").write_bytes(samples.create("d").read_bytes())
    assert all((top / name).read_bytes() == samples.read(name) for name in "abcd")
    cluster.stop("mount")
    samples.verify()


@pytest.mark.parametrize("has_own_address", [True, False])
def test_a_copy_of_the_leader_takes_no_part_even_when_the_original_stops(sandbox, has_own_address):
    group = Group(sandbox).up()
    original = group.leader()
    group.copy_directory(original)
    settings = {"id": group.masters.index(original) + 1, "data": group.data(f"{original}.copy")}
    settings["advertise"] = None if has_own_address else group.address[original]
    group.configure_extra_master("master-9", settings)
    group.start("master-9")
    group.wait_logged("master-9", "so this one takes no part")
    group.wait_shown(f"a copy of master {settings['id']} is running")

    # A master that moves is accepted after five seconds.
    group.kill(original)
    assert not poll(lambda: any("SetAddress" in group.log(name) for name in group.masters), seconds=7)
    group.start(original)
    group.wait_replicated()
    assert "this master leads" not in group.log("master-9")


def test_a_restore_finds_the_chunks_of_a_daemon_that_moved_after_the_backup(sandbox):
    cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1}).up()
    Samples(cluster).put("a")
    cluster.dfs("backup", "now")
    cluster.kill(*cluster.processes)
    cluster.wipe("master-1")
    move(cluster, "chunkd-1")
    cluster.start("chunkd-1")
    assert "all 1 chunks with file data" in run(*cluster.command("master-1"), "restore").stdout
