"""A disk cache through changes of its cluster: rollbacks, a restore, encryption, erasure coding and tiers."""

import os
import shutil
import struct

import pytest

from harness.basics import MIB, run
from harness.disk_cache import CachedMount
from harness.forms import PLAINTEXT, RecordingCluster
from harness.garage import Garage
from harness.local import frozen
from harness.settings import write_key

from ..tier.cold import configure_tier

SERVERS = ("master-1", "chunkd-1")


def start(sandbox, chunkds=1, **settings):
    cluster = RecordingCluster(sandbox, 1, chunkds, {"replicas": 1, "compact_after_s": 3600} | settings).up()
    return cluster, CachedMount(cluster, sandbox.work / "cache")


def stopped(cluster):
    return frozen(*(cluster.processes[name].pid for name in SERVERS))


def copy_servers(cluster, source, target):
    cluster.kill(*SERVERS)
    shutil.rmtree(cluster.home / target, ignore_errors=True)
    run("cp", "-a", cluster.home / source, cluster.home / target)
    cluster.up()


def replace_and_read(cluster, cache):
    """Returns where the new file is stored."""
    data = os.urandom(100_000)
    (cluster.home / "file").write_bytes(data)
    cluster.dfs("put", cluster.home / "file", "/file")
    cluster.expect("file", data)

    assert cache.mount().read() > 0
    assert cache.mount().read() == 0
    cache.unmount()
    return [(piece["chunk"], piece["chunk_offset"]) for piece in cluster.slices("/file")]


def test_a_chunk_id_that_is_issued_again_has_its_new_data(sandbox):
    cluster, cache = start(sandbox)
    copy_servers(cluster, "data", "copy")
    place = replace_and_read(cluster, cache)

    copy_servers(cluster, "copy", "data")
    assert replace_and_read(cluster, cache) == place

    # Another cluster, with the same key.
    cluster.kill(*SERVERS)
    for name in SERVERS:
        cluster.wipe(name)
    cluster.up()
    assert replace_and_read(cluster, cache) == place


@pytest.mark.parametrize("event", ["restore", "rollback"])
def test_the_lost_tail_of_an_open_chunk_does_not_return(sandbox, event):
    cluster, cache = start(sandbox)

    def append(data):
        with open(cluster.top / "log", "ab", buffering=0) as file:
            file.write(data)
            os.fsync(file.fileno())
        contents = (cache.mount().top / "log").read_bytes()
        cache.unmount()
        return contents

    cluster.mount("writer")
    assert append(b"head ") == b"head "
    run(*cluster.command("master-1"), "backup", cluster.home / "backup")
    with stopped(cluster):
        run("cp", "-a", cluster.home / "data", cluster.home / "copy")
    assert append(b"lost") == b"head lost"
    assert cache.holds(b"lost")

    assert len({piece["chunk"] for piece in cluster.slices("/log")}) == 1
    cluster.kill("writer")
    if event == "rollback":
        copy_servers(cluster, "copy", "data")
    else:
        cluster.kill("master-1")
        cluster.wipe("master-1")
        run(*cluster.command("master-1"), "restore", cluster.home / "backup")
        cluster.start("master-1")
        cluster.wait_ready()

    assert cache.mount().warm("log")["fetched_bytes"] == 0
    cluster.mount("writer")
    assert append(b"tail") == b"head tail"


def test_plaintext_leaves_when_encryption_is_switched_on(sandbox):
    cluster, cache = start(
        sandbox, wrapping_key_file=write_key(sandbox.work / "wrapping.key"), compact_after_s=1
    )
    unmounted = CachedMount(cluster, sandbox.work / "other", "other")
    cluster.mount("writer")
    cluster.write("old", [MIB], 5)
    for one in (cache, unmounted):
        one.mount().warm()
        assert one.holds(PLAINTEXT)
    unmounted.unmount()

    cluster.dfs("keys", "enable")
    cluster.wait_for("the idle mount has removed it", lambda: not cache.holds(PLAINTEXT))
    assert not unmounted.mount().holds(PLAINTEXT)

    written = cluster.write("new", [3 * MIB + 1], 20)
    assert cache.read() >= written

    # The daemon also counts the bytes that it reads to encrypt the old files.
    cluster.wait_all_under_key(1)
    assert cache.mount().read("new") == 0
    assert not cache.holds(PLAINTEXT)


@pytest.mark.parametrize(("command", "key"), [("enable", 1), ("rotate", 2)])
def test_warming_after_a_rewrite_loads_the_new_chunks(sandbox, command, key):
    wrapping_key = write_key(sandbox.work / "wrapping.key")
    cluster, cache = start(sandbox, wrapping_key_file=wrapping_key, encrypt=key > 1, compact_after_s=1)
    cluster.mount("writer")
    written = cluster.write("data", [MIB], 5)
    cluster.stop("writer")
    assert cache.mount().warm()["fetched_bytes"] == written
    # The mount now has every file's layout under a lease.
    assert cache.read() == 0

    cluster.dfs("keys", command)
    cluster.wait_all_under_key(key)

    assert cache.warm()["fetched_bytes"] == written
    assert cache.mount().read() == 0


def test_coded_and_tiered_data_needs_no_daemon_once_it_is_warm(sandbox):
    cluster, cache = start(
        sandbox, 3, wrapping_key_file=write_key(sandbox.work / "wrapping.key"), encrypt=True
    )
    configure_tier(cluster, Garage(sandbox), "--backup-every", "0")
    cluster.mount("writer")
    written = sum(cluster.write(name, [3 * MIB + 1], 10) for name in ("coded", "cold"))
    cluster.stop("writer")
    cluster.set("-r", "--erasure", "2+1", "/coded")
    cluster.set("-r", "--tier", "cold", "/cold")
    assert [cluster.forms("/coded/0"), cluster.forms("/cold/0")] == [{"2+1"}, {"tier cold"}]

    assert cache.mount().warm()["fetched_bytes"] == written
    assert not cache.holds(PLAINTEXT)
    entries = b"".join(path.read_bytes() for path in cache.private.glob("*-cipher.index"))
    assert min(nonce for _, nonce, *_ in struct.iter_unpack("<QQQIII", entries)) > 0

    cluster.kill(*cluster.chunkds)
    cluster.chunkds = []
    cache.mount().read()
    assert cache.metric('read_bytes_total{result="hit"}') >= written
