"""`dfs backup verify` finds missing data in every form, and changes nothing."""

import os

import pytest

from harness.basics import MIB, run
from harness.garage import URL, Garage
from harness.loopback import Cluster
from harness.samples import Samples


@pytest.fixture
def cluster(sandbox):
    return Cluster(sandbox, settings={"compact_after_s": 1, "session_ttl_s": 3}).up()


def back_up(cluster):
    run(*cluster.command("master-1"), "backup", cluster.home / "backup")
    return cluster.home / "backup"


def chunk_files(cluster, chunk):
    return sorted(cluster.home.glob(f"data/chunkd-*/chunks/*/{chunk:016x}.chunk"))


def assert_one_is_missing(cluster, problem, *file):
    done = cluster.dfs("backup", "verify", *file, check=False)
    assert done.returncode == 1, done
    assert problem in done.stdout, done
    assert ": 1 of " in done.stderr, done


def test_one_replica_suffices_and_nothing_changes(cluster):
    Samples(cluster).put("kept", "lost")
    # The backup then takes several messages.
    mount = cluster.mount()
    for number in range(50):
        (mount / str(number)).touch()
        os.setxattr(mount / str(number), "user.large", os.urandom(50_000))
    cluster.stop("mount")
    assert cluster.json("backup", "now")["bytes"] > 2 * MIB

    file = back_up(cluster)
    last, *others = chunk_files(cluster, cluster.slices("/lost")[0]["chunk"])
    for path in others:
        path.unlink()

    def observe():
        return cluster.dfs("backup", "ls").stdout, sorted(os.listdir(cluster.data("master-1")))

    before = observe()
    assert cluster.json("backup", "verify")["chunks"] == 2
    assert cluster.json("backup", "verify", file)["ok"]
    assert observe() == before

    last.unlink()
    assert_one_is_missing(cluster, "no replica")
    assert_one_is_missing(cluster, "no replica", file)

    cluster.dfs("mv", "/lost", "/renamed")
    lines = cluster.dfs("backup", "verify", check=False).stdout.splitlines()
    assert [line for line in lines if "damaged" in line] == ["damaged: /lost"]


def test_a_missing_damaged_or_foreign_backup_fails(cluster):
    cluster.refused(1, "no automatic backup yet", "backup", "verify")
    cluster.refused(1, "No such file", "backup", "verify", cluster.home / "absent")
    cluster.refused(1, "Is a directory", "backup", "verify", cluster.home)

    file = back_up(cluster)
    for damaged in (b"", file.read_bytes()[:-1]):
        (cluster.home / "damaged").write_bytes(damaged)
        cluster.refused(1, "cannot be restored", "backup", "verify", cluster.home / "damaged")

    cluster.dfs("backup", "now")
    for path in cluster.home.glob("data/chunkd-*/backups/*.backup"):
        path.write_bytes(path.read_bytes()[:-8] + bytes(8))
    cluster.refused(1, "its copy is damaged", "backup", "verify")

    cluster.close()
    cluster.wipe("master-1")
    cluster.start("master-1")
    cluster.wait_ready(0)
    cluster.refused(1, "another file system", "backup", "verify", file)


def test_a_coded_chunk_needs_enough_fragments(cluster):
    Samples(cluster).put("file")
    cluster.dfs("set", "--erasure", "2+1", "--after", 0, "--wait", "/file")
    cluster.dfs("backup", "now")
    chunk = cluster.slices("/file")[0]["chunk"]

    chunk_files(cluster, chunk + 1)[0].unlink()
    cluster.dfs("backup", "verify")
    chunk_files(cluster, chunk + 2)[0].unlink()
    assert_one_is_missing(cluster, "1 of 2 needed fragments")


def test_a_tiered_chunk_needs_its_objects(sandbox, cluster):
    bucket = Garage(sandbox)
    cluster.dfs("tier", "add", "cold", URL, "--backup-every", 0, *bucket.options)
    Samples(cluster).put("file")
    cluster.dfs("set", "--tier", "cold", "--after", 0, "--wait", "/file")
    cluster.dfs("backup", "now")
    cluster.dfs("backup", "verify")

    [name] = bucket.objects()
    bucket.request(name, "-X", "DELETE")
    assert_one_is_missing(cluster, "an object cannot be read")
