"""Checks of a fixture in tests/fixtures/. The script that makes a fixture runs them too."""

import ctypes
import glob
import json
import os
import re
import shutil
import struct
from pathlib import Path

from harness import manifest
from harness.basics import PROGRAMS, run, size
from harness.calls import sync
from harness.garage import URL, Garage
from harness.loopback import Cluster

from . import stored_buckets, stored_disks, stored_identities, stored_links, stored_mirrors, stored_revocations, stored_trees

MASTERS = 3
CHUNKDS = 3
# The row tags of the first release, which every fixture has. Tag 00 is a checkpoint's header, not one of its
# rows.
ROW_TAGS = {f"{tag:02x}" for tag in [*range(0x01, 0x13), 0x16, 0x17, 0x18]}
LEVEL_3_TAGS = {"1a", "1b", "1c", "20"}
AUTOMATIC_BACKUPS_TAG = "38"
# A fixture with this path has all that level 8 can store.
FULL_LEVEL_8 = "./adoption"
# The fixture's sessions hold leases until they expire.
SETTINGS = {"session_ttl_s": 3}
# From level 6: the files in /forms, with their policies and forms.
FORMS = {
    "coded": ("--erasure 2+1", "2+1"),
    "tiered": ("--tier cold", "tier cold"),
    "both": ("--erasure 2+1 --tier cold --keep-local", "2+1 and tier cold"),
}


def secure_settings(home):
    """The master settings of a fixture with identities and encryption, which is one with a wrapping key."""
    key = f"{home}/wrapping.key"
    return {"authentication": "optional", "wrapping_key_file": key} if os.path.exists(key) else {}


def verify_access(cluster):
    """The stored identities exist, and the stored parent index confines a new one."""
    listed = cluster.as_admin("access", "ls")
    assert re.search(r"tenant +machine .*/data", listed), listed
    assert re.search(r"former +machine +revoked", listed), listed
    path = f"{cluster.home}/conf/confined"
    cluster.as_admin("access", "create", "confined", "--path", "/names/a", "--out", path)
    assert (
        json.loads(cluster.dfs("--credential", path, "stat", "--json", "/b/c/deep").stdout)[0]["size"] == 33
    )
    assert cluster.dfs("--credential", path, "stat", "/../linked", check=False).returncode == 1


def verify_history(cluster):
    assert (
        cluster.dfs("cat", "/history/.snapshots/kept/file", "/history/.snapshots/kept/removed").stdout
        == "firsttrashed"
    )
    assert cluster.dfs("versions", "cat", "/history/file").stdout == "first"
    assert "/history/removed" in cluster.dfs("trash", "ls").stdout
    assert [
        (quota["bytes"], quota["quota_bytes"])
        for quota in json.loads(cluster.dfs("quota", "ls", "/history", "--json").stdout)
    ] == [(6, 1 << 40)]


def verify_classes_and_limits(cluster):
    [file] = cluster.json("stat", "/classes/file")
    assert (file["class"], [form["class"] for form in file["forms"]]) == ("ssd", ["ssd"]), file
    limits = {(row["identity"], row["uid"], row["ops_per_s"]) for row in json.loads(cluster.as_admin("limit", "ls", "--json"))}
    assert limits == {("returned", None, 100_000), (None, 4242, 3)}


def start_history(cluster, tree):
    """After the upgrade, the counters include old files, and a snapshot can be taken."""
    # The fixtures from level 4 on have turned the trash off, and the others get the default.
    trash_s = 0 if "./history" in tree else 86400
    cluster.wait_for("the trash has its retention", lambda: cluster.json("du", "/")["trash_s"] == trash_s)
    usage = json.loads(cluster.dfs("du", "--json", "/").stdout)
    sizes = [entry["size"] for entry in tree.values() if entry["mode"][0] == "-"]
    assert (usage["bytes"], usage["files"] + usage["directories"] + 1, usage["trash_s"]) == (
        sum(sizes),
        len(tree),
        trash_s,
    ), usage
    cluster.dfs("set", "--trash", "1h", "/")
    cluster.dfs("snapshot", "create", "/", "upgraded")


def decompress(frame):
    zstd = ctypes.CDLL("libzstd.so.1")
    length = ctypes.c_size_t(len(frame))
    rows = ctypes.create_string_buffer(zstd.ZSTD_getFrameContentSize(frame, length))
    assert zstd.ZSTD_decompress(rows, ctypes.c_size_t(len(rows)), frame, length) == len(rows)
    return rows.raw


def read_rows(path):
    """The values by key in a checkpoint or a backup file (layout: docs/FORMATS.md)."""
    with open(path, "rb") as file:
        data = file.read()
    assert data[:8] in (b"dfsSNAP1", b"dfsSNAP2"), f"{path} is no checkpoint"

    at = 12 + struct.unpack_from("<I", data, 8)[0] + 4
    rows = {}
    while length := struct.unpack_from("<I", data, at)[0]:
        block = data[at + 4 : at + 4 + length]
        if data[:8] == b"dfsSNAP2":
            block = decompress(block)
        at += length + 8

        row = 0
        while row < len(block):
            key, value = struct.unpack_from("<II", block, row)
            middle = row + 8 + key
            rows[block[row + 8 : middle]] = block[middle : middle + value]
            row = middle + value
    assert len(rows) == struct.unpack_from("<Q", data, at + 4)[0], f"{path}: the row count differs"
    return rows


def row_tags(path):
    return {f"{key[0]:02x}" for key in read_rows(path)}


def checkpoints(data):
    return sorted(glob.glob(f"{data}/snapshots/*.snapshot"))


def chunk_is_sealed(path):
    with open(path, "rb") as file:
        # The header's flag (docs/FORMATS.md).
        return file.read(64)[48] == 1


def inventory(home):
    """What an unpacked fixture contains."""
    masters = [f"{home}/data/master-{n}" for n in range(1, MASTERS + 1)]
    for data in masters:
        assert checkpoints(data) or glob.glob(f"{data}/state-fjall-*/current"), f"{data} lacks its state"
        assert glob.glob(f"{data}/log/*.wal"), f"{data} lacks a checkpoint or a log"

    sealed = [chunk_is_sealed(path) for path in glob.glob(f"{home}/data/chunkd-*/chunks/*/*.chunk")]
    found = {
        "checkpoint_tags": sorted(row_tags(checkpoints(f"{home}/data/master-2")[-1])),
        "open_replicas": sealed.count(False),
        "sealed_replicas": sealed.count(True),
    }
    if secure_settings(home):
        with open(f"{home}/backup", "rb") as file:
            assert file.read(8) == b"dfsENCB1", "the backup is not encrypted"
        assert LEVEL_3_TAGS.issubset(found["checkpoint_tags"]), found
    else:
        found["backup_tags"] = sorted(row_tags(f"{home}/backup"))
    for key in found.keys() & {"backup_tags", "checkpoint_tags"}:
        assert ROW_TAGS.issubset(found[key]), f"{key} lacks {sorted(ROW_TAGS - set(found[key]))}"
    assert found["open_replicas"], found
    assert found["sealed_replicas"], found
    return found


class Fixture:
    """An archive that is unpacked in a sandbox. An S3 server has its objects, if there are any."""

    def __init__(self, sandbox, archive, programs=PROGRAMS):
        self.sandbox = sandbox
        self.programs = programs
        self.tree = read_manifest(archive)["tree"]
        run("tar", "-xJf", archive, "-C", sandbox.work)
        assert inventory(sandbox.work) == read_manifest(archive)["inventory"]

        objects = sandbox.work / "data/bucket"
        self.bucket = Garage(sandbox) if objects.exists() else None
        for path in filter(Path.is_file, objects.rglob("*")):
            self.bucket.put(path.relative_to(objects), path.read_bytes())

    def cluster(self, masters):
        settings = SETTINGS | secure_settings(self.sandbox.work)
        if "./audit-anchor" in self.tree:
            # The stored audit records must not expire.
            settings["audit.keep_s"] = 3650 * 86400
        cluster = Cluster(self.sandbox, masters, CHUNKDS, settings, programs=self.programs)
        stored_disks.configure(cluster)
        return cluster


def read_manifest(archive):
    return json.loads(archive.with_suffix("").with_suffix(".json").read_text())


def verify(cluster, tree):
    """Compares through a new mount, which has nothing cached."""
    top = cluster.mount("reader")
    manifest.compare(tree, manifest.describe(top))
    stored_identities.unpack_credentials(cluster, top)
    cluster.stop("reader")
    # What a fixture of feature level 2 has besides, and a mount does not show.
    if "./quorum" in tree:
        assert json.loads(cluster.dfs("stat", "--json", "/quorum/inherited").stdout)[0]["min_replicas"] == 3
        assert cluster.status()["backups"][0]["backup"] == 1
    if "./history" in tree:
        verify_history(cluster)
    if "./removal" in tree:
        assert len(cluster.json("trash", "ls", "/removal")) == 321
        assert len(cluster.json("trash", "ls", "--trees", "/removal")) == 1
    if "./locked" in tree:
        stored_buckets.verify(cluster)
    if f".{stored_links.RECORD}" in tree:
        stored_links.verify(cluster)
    if "./mirrors" in tree:
        stored_mirrors.verify(cluster)
    if "./moves" in tree:
        assert cluster.dfs("versions", "cat", "/moves/arrived/inside/file", 1).stdout == "moved"
        assert re.search(r"returned +machine .*/homes/returned", cluster.as_admin("access", "ls"))
        stored_buckets.verify_shared(cluster, FULL_LEVEL_8 in tree)
    if FULL_LEVEL_8 in tree:
        stored_disks.verify(cluster)
        stored_identities.verify(cluster)
        stored_mirrors.verify_settings(cluster)
        stored_trees.verify(cluster)
    if "./classes" in tree:
        verify_classes_and_limits(cluster)
    if "./links/host" in tree:
        quotas = cluster.json("quota", "ls", "/links")
        assert [(one["counted_bytes"], one["quota_bytes"]) for one in quotas] == [(6, 1 << 20), (0, 1 << 20)]
    if "./owners" in tree:
        assert [(one["uid"], one["used_bytes"]) for one in cluster.json("quota", "ls", "/owners")] == [(5, 5)]
    for name, (_, form) in FORMS.items() if "./forms" in tree else []:
        assert [
            usage["form"]
            for usage in json.loads(cluster.dfs("stat", "--json", f"/forms/{name}").stdout)[0]["forms"]
        ] == [form]

    if "./audit-anchor" in tree:
        cluster.dfs(
            "audit",
            "verify",
            "--anchor",
            next(os.path.basename(path) for path in tree if path.startswith("./audit-anchor/")),
        )
        assert {"unlink", "open"} <= set(cluster.dfs("audit", "--path", "/history").stdout.split())
        assert "revoked_credential" in cluster.dfs("alerts").stdout
    cluster.fsck()


def modify(cluster):
    """Changes old files and adds a new one. Returns the tree that results."""
    top = cluster.mount("writer")
    added = os.urandom(100_000)
    shared = f"{top}/data/original"
    with open(shared, "rb") as file:
        before = file.read()

    for path, mode in ((f"{top}/added", "wb"), (shared, "ab")):
        with open(path, mode) as file:
            file.write(added)
    os.rename(f"{top}/names", f"{top}/renamed")
    os.unlink(f"{top}/data/clone")
    sync(top)
    tree = manifest.describe(top)
    cluster.stop("writer")
    for path, data in (("./added", added), ("./data/original", before + added)):
        assert tree[path]["extents"] == [[0, len(data), manifest.digest(data)]], f"{path} has the wrong bytes"

    inodes = [entry["ino"] for entry in tree.values()]
    assert inodes.count(tree["./added"]["ino"]) == 1, "a new file got an inode number that is in use"
    return tree


def resume(cluster, tree):
    """The last checks, which continue what the fixture has left."""
    if FULL_LEVEL_8 in tree:
        stored_identities.verify_users(cluster)
        stored_trees.restore(cluster)
        stored_buckets.remove_copy(cluster.mount("remover"))
    if "./mirrors" in tree:
        stored_mirrors.promote(cluster)


def make_leader(cluster, wanted):
    """A leader that stops hands over to a follower: with the third master down, that is the wanted one."""
    for _ in range(10):
        cluster.wait_replicated()
        leader = cluster.leader()
        if leader == wanted:
            return
        (third,) = set(cluster.masters) - {leader, wanted}
        cluster.stop(third)
        cluster.dfs("stat", "/")
        cluster.stop(leader)
        cluster.start(leader, third)
    raise AssertionError(f"{wanted} does not become the leader")


def open_directories(fixture):
    cluster = fixture.cluster(MASTERS)
    tree = fixture.tree
    cluster.up()

    # The masters get their state in different ways (see tests/fixtures/make.py), and only a leader shows its
    # own.
    first = cluster.leader()
    others = size([name for name in cluster.masters if name != first], [])
    for name in [first, *others]:
        make_leader(cluster, name)
        verify(cluster, tree)

    # The sessions of the fixture's killed mounts would keep the level from rising.
    for session in cluster.json("status", "--clients")["sessions"]:
        cluster.dfs("client", "evict", session["session"], check=False)
    if cluster.json("cluster", "upgrade")["raised"]:
        verify(cluster, tree)
    if secure_settings(cluster.home):
        verify_access(cluster)
    start_history(cluster, tree)
    verify(cluster, modify(cluster))

    without_numbers = {path: {key: entry[key] for key in entry.keys() - {"ino"}} for path, entry in tree.items()}
    manifest.compare(without_numbers, manifest.describe(f"{cluster.mount('reader')}/.snapshots/upgraded"))
    assert "/data/clone" in cluster.dfs("trash", "ls").stdout
    resume(cluster, tree)


def restore_beside_daemons(cluster, *source):
    """Starts the chunk daemons, restores the master, and starts it."""
    cluster.start(*cluster.chunkds)
    for name in cluster.chunkds:
        cluster.wait_logged(name, "chunk daemon started")

    cluster.run("dfs-master", "restore", "--config", cluster.config("master-1"), *source)
    cluster.start("master-1")
    cluster.wait_ready()


def restore_backup(fixture):
    cluster = fixture.cluster(1)
    tree = fixture.tree
    for data in glob.glob(f"{cluster.home}/data/master-*"):
        shutil.rmtree(data)
    restore_beside_daemons(cluster, f"{cluster.home}/backup")

    verify(cluster, tree)
    if secure_settings(cluster.home):
        verify_access(cluster)
    verify(cluster, modify(cluster))
    resume(cluster, tree)


def restore_automatic_backup(fixture):
    cluster = fixture.cluster(1)
    shutil.rmtree(cluster.data("master-1"))
    cluster.start(*cluster.chunkds)
    run(*cluster.command("master-1"), "restore")
    cluster.start("master-1")
    cluster.wait_ready()

    found = manifest.describe(cluster.mount("reader"))
    changed_later = {path: found[path] for path in ("./prepared", "./fewer-replicas")}
    manifest.compare(fixture.tree | changed_later, found)
    cluster.fsck()


def restore_from_bucket(fixture):
    cluster = fixture.cluster(1)
    tree = fixture.tree
    shutil.rmtree(cluster.data("master-1"))
    restore_beside_daemons(cluster, URL, *fixture.bucket.options)
    for name in cluster.chunkds:
        cluster.wait_ready()
        cluster.kill(name)
        for file in FORMS:
            cluster.dfs("get", f"/forms/{file}", f"{cluster.home}/copy")
            assert (
                manifest.digest(Path(cluster.home, "copy").read_bytes())
                == tree[f"./forms/{file}"]["extents"][0][2]
            ), file
        cluster.start(name)


def checks(archive):
    """Each takes a Fixture of its own."""
    described = read_manifest(archive)
    found = [open_directories, restore_backup]
    if "./forms" in described["tree"]:
        found.append(restore_from_bucket)
    if AUTOMATIC_BACKUPS_TAG in described["inventory"]["checkpoint_tags"]:
        found.append(restore_automatic_backup)
    if FULL_LEVEL_8 in described["tree"]:
        found.append(stored_revocations.restore_revocations)
    return found
