"""fsck, health and the check of a backup cover open chunks, and tell lost data from unavailable data."""

import json
import os

import pytest

from harness.basics import MIB, run
from harness.calls import write_synced
from harness.garage import URL, Garage
from harness.loopback import Cluster
from harness.samples import Samples
from harness.settings import write_key


def replicas(cluster, path):
    chunk = cluster.slices(path)[0]["chunk"]
    return sorted(cluster.home.glob(f"data/chunkd-*/chunks/*/{chunk:016x}.chunk"))


def corrupt(replica):
    with open(replica, "r+b") as file:
        file.seek(MIB // 2)
        file.write(bytes(8))
        os.fsync(file.fileno())


@pytest.mark.parametrize(("damage", "options"), [(corrupt, ["--deep"]), (os.unlink, [])])
def test_fsck_finds_a_faulty_replica_of_an_open_chunk_and_has_it_replaced(sandbox, damage, options):
    cluster = Cluster(sandbox).up()
    data = os.urandom(MIB)
    write_synced(cluster.mount() / "file", data)
    assert cluster.json("fsck", *options)["replicas_checked"] == 3

    damage(replicas(cluster, "/file")[0])
    done = cluster.dfs("fsck", *options, check=False)
    assert done.returncode == 1, done
    assert f"{cluster.node_id('chunkd-1')} is damaged" in done.stdout

    cluster.wait_for("the replica is replaced", lambda: cluster.succeeds("fsck", "--deep"))
    cluster.kill("chunkd-2", "chunkd-3")
    cluster.dfs("get", "/file", cluster.home / "copy")
    assert (cluster.home / "copy").read_bytes() == data


def test_a_repair_names_the_file_of_a_destroyed_open_chunk(sandbox):
    cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1}).up()
    write_synced(cluster.mount() / "file", os.urandom(MIB))
    corrupt(*replicas(cluster, "/file"))

    done = cluster.dfs("fsck", "--deep", "--repair", check=False)
    assert done.returncode == 1, done
    assert '"/file"' in done.stdout


def test_fsck_finds_a_deleted_replica_that_its_daemon_still_has_open(sandbox):
    cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1}).up()
    Samples(cluster).put("file")
    cluster.restart("master-1")
    cluster.dfs("fsck")

    os.unlink(*replicas(cluster, "/file"))
    assert not cluster.succeeds("fsck")


def assert_nothing_is_called_lost(cluster):
    for command in (["fsck"], ["fsck", "--deep", "--repair"], ["backup", "verify", cluster.home / "backup"]):
        done = cluster.dfs(*command, check=False)
        said = done.stdout + done.stderr
        assert done.returncode == 1, done
        assert "could not be checked" in done.stderr, said
        assert not [word for word in ("lost", "remove", "missing", "damaged") if word in said], said

    health = cluster.dfs("health", check=False)
    assert health.returncode != 0, health
    assert "lost" not in health.stdout


def back_up(cluster):
    cluster.run("dfs-master", "backup", "--config", cluster.config("master-1"), cluster.home / "backup")


def test_data_on_a_dead_daemon_is_not_called_lost(sandbox):
    cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1}).up()
    samples = Samples(cluster).put("file")
    back_up(cluster)

    cluster.kill("chunkd-1")
    cluster.wait_for("the scanner knows that it is dead", lambda: cluster.status()["under_replicated"])
    assert_nothing_is_called_lost(cluster)

    cluster.start("chunkd-1")
    cluster.wait_for("all is checked", lambda: cluster.succeeds("fsck", "--deep"))
    samples.verify()


def assert_advice(cluster, text):
    cluster.refused(1, text, "fsck", may_print=True)


def store_file(cluster, is_open):
    """Stores /file, in an open chunk or in a sealed one."""
    if is_open:
        write_synced(cluster.mount() / "file", os.urandom(MIB))
    else:
        Samples(cluster).put("file")
        cluster.restart("master-1")


def verify_backup(cluster):
    report = json.loads(cluster.dfs("--json", "backup", "verify", cluster.home / "backup", check=False).stdout)
    return report["damaged_files"], report["unchecked_files"]


@pytest.mark.parametrize("is_open", [False, True])
def test_data_on_a_daemon_that_is_given_up_is_lost(sandbox, is_open):
    cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1, "dead_after_s": 10}).up()
    store_file(cluster, is_open)
    back_up(cluster)

    cluster.kill("chunkd-1")
    cluster.wait_for("the scanner knows that it is dead", lambda: cluster.status()["under_replicated"])
    assert_advice(cluster, "will not return with `dfs node drain --force ID`")
    assert verify_backup(cluster) == ([], ["/file"])
    assert "not checked: /file" in cluster.dfs("backup", "verify", cluster.home / "backup", check=False).stdout
    assert cluster.status()["lost_chunks"] == 0

    cluster.dfs("node", "drain", "--force", cluster.node_id("chunkd-1"))
    cluster.wait_for("the chunk counts as lost", lambda: cluster.status()["lost_chunks"] == 1)
    assert_advice(cluster, "restore or remove the files")
    assert verify_backup(cluster) == (["/file"], [])


@pytest.mark.parametrize("is_open", [False, True])
def test_data_on_an_unmounted_disk_is_not_called_lost(sandbox, is_open):
    cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1})
    cluster.configure("chunkd-1", {"data": [cluster.data("chunkd-1"), cluster.data("chunkd-1b")]})
    cluster.up()
    store_file(cluster, is_open)
    back_up(cluster)

    (replica,) = replicas(cluster, "/file")
    disk = replica.parents[2]
    cluster.stop("chunkd-1")
    disk.rename(cluster.home / "unmounted")
    cluster.start("chunkd-1")
    cluster.wait_shown("its disk is not mounted")

    # It finds the replica missing, and has an open chunk sealed.
    assert not cluster.succeeds("fsck")
    if is_open:
        cluster.wait_shown("wait for a daemon that has all their bytes")
    else:
        cluster.wait_for("the chunk counts as unavailable", lambda: cluster.status()["unavailable_chunks"])
    assert_nothing_is_called_lost(cluster)


def test_fsck_gives_up_no_replica_that_is_only_away(sandbox):
    cluster = Cluster(sandbox, chunkds=2, settings={"replicas": 2}).up()
    data = os.urandom(MIB)
    write_synced(cluster.mount() / "file", data)
    corrupt(replicas(cluster, "/file")[0])

    cluster.kill("chunkd-2")
    assert f"{cluster.node_id('chunkd-1')} is damaged" in cluster.dfs("fsck", "--deep", check=False).stdout
    cluster.wait_for("the scanner knows that it is dead", lambda: cluster.status()["under_replicated"])

    done = cluster.dfs("fsck", "--deep", "--repair", check=False)
    assert "could not be checked" in done.stderr, done
    assert "1 replicas are on unavailable chunk daemons" in done.stderr, done

    cluster.start("chunkd-2")
    cluster.wait_for("the replica is replaced", lambda: cluster.succeeds("fsck", "--deep"))
    cluster.kill("chunkd-2")
    cluster.dfs("get", "/file", cluster.home / "copy")
    assert (cluster.home / "copy").read_bytes() == data


def test_fsck_advises_no_removal_while_any_daemon_is_down(sandbox):
    cluster = Cluster(sandbox, chunkds=2, settings={"replicas": 1}).up()
    Samples(cluster).put("file")
    (replica,) = replicas(cluster, "/file")
    (other,) = set(cluster.chunkds) - {replica.parents[2].name}
    cluster.restart("master-1")

    replica.unlink()
    cluster.restart(replica.parents[2].name)
    assert_advice(cluster, "restore or remove the files")

    cluster.kill(other)
    cluster.wait_for("it is down", lambda: any(node["state"] != "up" for node in cluster.status()["nodes"]))
    assert_advice(cluster, "may have lost data: check again")


def test_data_in_an_unreachable_tier_is_not_called_lost(sandbox):
    cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1}).up()
    bucket = Garage(sandbox)
    cluster.dfs("tier", "add", "cold", URL, "--backup-every", 0, *bucket.options)
    Samples(cluster).put("file")
    cluster.dfs("set", "--tier", "cold", "--after", 0, "--wait", "/file")
    back_up(cluster)

    bucket.kill()
    cluster.wait_for("the tier is unreachable", lambda: cluster.status()["tiers"][0]["state"] == "unreachable")
    assert_nothing_is_called_lost(cluster)


def test_unencrypted_data_leaves_the_site_only_with_force(sandbox):
    sandbox.private_mounts()
    (sandbox.work / "hosts").write_text("127.0.0.1 localhost far.test\n")
    run("mount", "--bind", sandbox.work / "hosts", "/etc/hosts")

    key = write_key(sandbox.work / "wrapping.key")
    cluster = Cluster(sandbox, chunkds=1, settings={"wrapping_key_file": key}).up()
    bucket = Garage(sandbox)

    far = ["--endpoint", "http://far.test:3900", *bucket.options[2:]]
    cluster.refused(1, "not encrypted", "tier", "add", "cold", URL, *far)
    assert cluster.status()["tiers"] == []

    cluster.dfs("tier", "add", "cold", URL, *far, "--force")
    cluster.dfs("tier", "add", "cold", URL, *far, "--backups-kept", 2)

    cluster.dfs("keys", "enable")
    cluster.dfs("tier", "add", "second", "s3://cold/second", *far)
