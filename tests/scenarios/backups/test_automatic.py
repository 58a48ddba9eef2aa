"""Automatic backups: their schedule, their restore after the loss of all masters, and their space."""

import fcntl
import os
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.basics import MIB, refused, run
from harness.loopback import Cluster
from harness.samples import Samples, files_below
from harness.settings import write_key

SECRET_NAME = "a-name-that-no-daemon-may-store"


def backups(cluster):
    return cluster.json("backup", "status")["backups"]


def ids(cluster):
    return [backup["backup"] for backup in backups(cluster)]


def take(cluster):
    return cluster.json("backup", "now")["backup"]


def files_of(cluster, backup, extension="backup"):
    return sorted(cluster.home.glob(f"data/chunkd-*/backups/*-{backup:020}.{extension}"))


def lose_masters(cluster):
    running = [name for name in cluster.masters if name in cluster.processes]
    cluster.kill(*running)
    for name in running:
        cluster.wipe(name)


def restore(cluster, *options):
    unrelated = "AWS_ENDPOINT_URL=http://127.0.0.1:1"
    report = run("env", unrelated, *cluster.command("master-1"), "restore", *options).stdout
    cluster.start("master-1")
    cluster.wait_ready()
    return report


def test_the_schedule_survives_an_election_and_the_keys_alone_restore(sandbox):
    cluster = Cluster(sandbox, masters=3, settings={"backup_every_s": 1, "backups_kept": 1}).up()
    cluster.wait_for("the first backup", lambda: ids(cluster))
    samples = Samples(cluster).put(SECRET_NAME)

    leader = cluster.leader()
    cluster.kill(leader)
    cluster.wipe(leader)
    cluster.wait_ready()
    earlier = ids(cluster)[-1]
    cluster.wait_for("the new leader has replaced it", lambda: not files_of(cluster, earlier))

    lose_masters(cluster)
    for path in files_below(cluster.home / "data"):
        assert SECRET_NAME.encode() not in path.read_bytes(), path
    cluster.configure("master-1", {"peers": None})
    assert "all 1 chunks with file data" in restore(cluster)
    samples.verify()
    cluster.fsck()


def test_any_daemon_leads_to_an_intact_copy_and_a_wrong_choice_can_be_corrected(sandbox):
    cluster = Cluster(sandbox, chunkds=4).up()
    samples = Samples(cluster).put("first")
    older = take(cluster)
    samples.put("second")
    newer = take(cluster)
    assert len(files_of(cluster, newer, "manifest")) == len(cluster.chunkds)

    addresses = {cluster.address[name] for name in cluster.chunkds}
    [without_copy] = addresses - set(backups(cluster)[-1]["copies"])
    for path in files_of(cluster, newer)[:2]:
        path.write_bytes(path.read_bytes()[:-8] + bytes(8))

    lose_masters(cluster)
    for needs_a_source in ("--discard-newer", "--region=here", "--endpoint=http://127.0.0.1:1"):
        refused(2, "required.*FILE", *cluster.command("master-1"), "restore", needs_a_source)

    options = ["--from", without_copy, "--backup"]
    refused(1, f"no such .* found backup {newer}", *cluster.command("master-1"), "restore", *options, 99)
    restore(cluster, *options, older)
    assert not cluster.succeeds("stat", "/second")
    cluster.wait_for("the restored cluster has its own backup", lambda: ids(cluster) == [older, newer + 1])

    lose_masters(cluster)
    restore(cluster, *options, newer)
    samples.verify()


def test_a_secure_and_encrypted_cluster_is_restored_with_its_newest_wrapping_key_and_revocations(sandbox):
    key = write_key(sandbox.work / "wrapping.key")
    settings = {"authentication": "required", "encrypt": True, "wrapping_key_file": key}
    cluster = Cluster(sandbox, chunkds=1, settings=settings)
    for role in ("admin", "chunkd"):
        run(*cluster.command("master-1"), "credential", role, "--role", role, "--out", cluster.home / role)
    cluster.configure("chunkd-1", {"credential": cluster.home / "chunkd", "cluster_key_file": None})
    cluster.environment["DFS_CREDENTIAL"] = str(cluster.home / "admin")
    del cluster.environment["DFS_CLUSTER_KEY_FILE"]
    samples = Samples(cluster.up()).put("file")

    first = take(cluster)
    old_key = key.read_text()
    new_key = os.urandom(32).hex()
    key.write_text(f"{new_key}\n{old_key}")
    cluster.dfs("keys", "rotate", "--wrapping-key")
    cluster.wait_for("the old key opens no backup", lambda: not files_of(cluster, first))
    cluster.dfs("backup", "verify")

    cluster.dfs("access", "create", "thief", "--admin", "--out", cluster.home / "thief")
    earlier = take(cluster)
    cluster.dfs("access", "revoke", "thief")
    cluster.wait_for("a backup has the revocation", lambda: ids(cluster)[-1] > earlier)

    lose_masters(cluster)
    cluster.kill("chunkd-1")
    cluster.start("chunkd-1")
    key.write_text(old_key)
    refused(2, "encrypted with wrapping key", *cluster.command("master-1"), "restore")
    key.write_text(new_key)
    restore(cluster, "--from", cluster.address["chunkd-1"])
    samples.verify()
    assert not cluster.json("access", "revoke", "thief")["revoked"], "it was valid again"


def test_a_drain_moves_the_backup_and_its_loss_is_a_warning(sandbox):
    cluster = Cluster(sandbox, chunkds=4).up()
    assert "none yet" in cluster.dfs("status").stdout
    assert cluster.metric("master-1", "dfs_cluster_backup_overdue") == 0

    drained = files_of(cluster, take(cluster))[0].parts[-3]
    cluster.dfs("node", "drain", cluster.node_id(drained))
    cluster.wait_for("a new backup", lambda: cluster.address[drained] not in backups(cluster)[-1]["copies"])
    assert cluster.status()["backups"] == []
    assert cluster.dfs("backup", "ls").stdout.count("automatic") == 2
    assert "are on one machine" in cluster.dfs("doctor", check=False).stdout

    cluster.kill(*(name for name in cluster.chunkds if name != drained))
    cluster.wait_shown("no live chunk daemon has a copy")
    assert cluster.metric("master-1", "dfs_cluster_backup_overdue") == 1


@pytest.mark.needs("faketime")
def test_an_old_cluster_without_a_schedule_is_warned_until_it_has_a_backup(sandbox):
    cluster = Cluster(sandbox, chunkds=0, settings={"backup_every_s": 0})
    library = next(Path("/usr/lib").glob("**/libfaketimeMT.so.1"))
    past = {"LD_PRELOAD": library, "FAKETIME": "-3d", "FAKETIME_DONT_FAKE_MONOTONIC": 1}
    cluster.variables["master-1"] = past
    cluster.up()
    cluster.variables.clear()
    cluster.restart("master-1")

    cluster.wait_shown("no recent backup.*backup_every_s")
    assert "no recent backup" in cluster.dfs("doctor", check=False).stdout
    assert "no recent backup" in cluster.dfs("backup", "ls").stderr

    run(*cluster.command("master-1"), "backup", cluster.home / "backup")
    assert cluster.json("backup", "status")["warning"] is None


@pytest.fixture
def small(sandbox):
    """A cluster with room for one of its two sample files. /old is stored, and in two backups."""
    cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1, "session_ttl_s": 3, "trash_s": 0})
    cluster.configure("chunkd-1", {"capacity": "16MiB"})
    for name in ("old", "new"):
        (cluster.home / name).write_bytes(os.urandom(10 * MIB))
    cluster.up().dfs("put", cluster.home / "old", "/old")
    assert [take(cluster), take(cluster)] == [1, 2]
    return cluster


def test_held_space_counts_as_free_and_spares_trash_that_frees_too_little(small):
    small.dfs("rm", "/old")
    small.dfs("set", "--trash", "1d", "/")
    small.dfs("put", "-", "/precious", input="precious")
    small.dfs("rm", "/precious")
    small.wait_for("it is held", lambda: small.json("backup", "status")["reclaimable_bytes"] >= 10 * MIB)
    assert small.json("df")["free_bytes"] > 15 * MIB
    assert ids(small) == [1, 2]

    small.dfs("put", small.home / "new", "/new")
    assert ids(small)[0] > 2
    assert "precious" in small.dfs("trash", "ls", "/").stdout
    assert "loses its hold" not in small.log("master-1")
    small.dfs("backup", "verify")


def test_trash_that_frees_space_goes_after_older_backups_and_before_the_newest(sandbox):
    cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1, "session_ttl_s": 3, "trash_s": 0})
    cluster.configure("chunkd-1", {"capacity": "40MiB"})
    cluster.up()

    def put(path, mebibytes):
        (cluster.home / "source").write_bytes(os.urandom(mebibytes * MIB))
        cluster.dfs("put", cluster.home / "source", path)

    put("/deleted", 5)
    put("/backed-up", 5)
    assert [take(cluster), take(cluster)] == [1, 2]
    cluster.dfs("rm", "/deleted")
    cluster.dfs("set", "--trash", "1d", "/")
    cluster.dfs("rm", "/backed-up")
    for path in ("/first", "/second"):
        put(path, 10)
        cluster.dfs("rm", path)
    cluster.wait_for("it is held", lambda: cluster.json("backup", "status")["reclaimable_bytes"])

    put("/new", 17)
    trash = cluster.dfs("trash", "ls", "/").stdout
    assert [name in trash for name in ("backed-up", "first", "second")] == [True, False, True]
    assert ids(cluster) == [2]
    cluster.dfs("backup", "verify")


def test_trash_that_backups_hold_gives_way_even_if_no_new_backup_can_be_stored(small):
    folder = small.data("chunkd-1") / "backups"
    shutil.rmtree(folder)
    folder.touch()
    small.dfs("set", "--trash", "1d", "/")
    small.dfs("rm", "/old")

    small.dfs("put", small.home / "new", "/new")
    small.wait_shown("no longer holds its file data")


def test_a_stalled_export_gives_way_to_a_write_and_the_last_backup_stays_whole(small):
    (small.home / "new").write_bytes(os.urandom(4 * MIB))
    small.dfs("put", small.home / "new", "/recent")
    [last] = files_of(small, 2)
    following = last.with_stem(last.stem[:-1] + "3")
    following.touch()

    # The daemon's open for writing waits for this lease. SIGURG announces that, and is ignored.
    with ThreadPoolExecutor() as pool, open(following) as leased:
        fcntl.fcntl(leased, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(leased, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        export = pool.submit(small.dfs, "backup", "now", check=False)
        small.wait_for("it stalls", lambda: fcntl.fcntl(leased, fcntl.F_GETLEASE) == fcntl.F_UNLCK)

        small.dfs("rm", "/recent")
        write = pool.submit(small.dfs, "put", small.home / "new", "/new")
        small.wait_logged("master-1", "loses its hold")
        write.result()
        assert [(backup["backup"], backup["held"]) for backup in backups(small)] == [(2, True)]

    assert export.result().returncode == 1
    small.dfs("backup", "verify")


def test_an_explicit_backup_never_gives_way(small):
    run(*small.command("master-1"), "backup", small.home / "backup")
    small.dfs("rm", "/old")

    failed = small.dfs("put", small.home / "new", "/new", check=False)
    assert "no space" in failed.stderr.lower(), failed
    small.dfs("backup", "verify", small.home / "backup")
