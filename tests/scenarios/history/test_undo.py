"""Snapshots, trash, versions, quotas and du, through two mounts and the CLI."""

import concurrent.futures
import contextlib
import errno
import itertools
import os
import shutil
import sqlite3
import stat
import threading
from pathlib import Path

import pytest

from harness import manifest
from harness.basics import MIB, UNPRIVILEGED, run, size
from harness.calls import sync, write_synced
from harness.loopback import Cluster

pytestmark = pytest.mark.needs("setfacl")

CAPACITY = 200 * MIB


class UndoCluster(Cluster):
    def trash(self, path="/", **more):
        return [entry["path"] for entry in self.json("trash", "ls", path, **more)]

    def du_equals_walk(self, path, top):
        counted = self.json("du", path)
        found = [entry.lstat() for entry in top.rglob("*")]
        directories = sum(stat.S_ISDIR(info.st_mode) for info in found)
        walked = (
            sum(info.st_size for info in found if stat.S_ISREG(info.st_mode)),
            len(found) - directories,
            directories,
        )
        assert (counted["bytes"], counted["files"], counted["directories"]) == walked, (path, counted, walked)
        return counted


@pytest.fixture
def cluster(sandbox):
    settings = {"replicas": 1, "chunk_size": "4MiB", "session_ttl_s": 7}
    cluster = UndoCluster(sandbox, 3, 1, settings, programs=sandbox.public_programs())
    cluster.configure("chunkd-1", {"capacity": CAPACITY})
    yield cluster.up()
    cluster.dfs("fsck")


@pytest.fixture
def a(cluster):
    """The directory /work, on one mount."""
    top = cluster.mount("a") / "work"
    top.mkdir()
    return top


@pytest.fixture
def b(cluster, a):
    """The same directory on another mount."""
    return cluster.mount("b") / "work"


def fails(code, call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        assert error.errno == code, error
    else:
        raise AssertionError(f"{call} did not fail with {errno.errorcode[code]}")


def describe(top, *ignored):
    tree = manifest.describe(top)
    return {
        path: {key: value for key, value in entry.items() if key not in ("ino", *ignored)}
        for path, entry in tree.items()
    }


def populate(top):
    (top / "sub/deep").mkdir(parents=True)
    (top / "big").write_bytes(os.urandom(3 * MIB))
    (top / "sub/deep/small").write_text("small")
    os.chown(top / "sub/deep/small", 1000, 7)
    os.chmod(top / "sub/deep/small", 0o4640)
    os.chmod(top / "sub/deep", 0o550)
    os.setxattr(top / "big", "user.note", b"kept")
    run("setfacl", "-m", "u:1234:rx", "-m", "d:u:1234:r", str(top / "sub"))
    os.link(top / "big", top / "sub/link")
    os.symlink("big", top / "symlink")
    os.mkfifo(top / "fifo")
    with open(top / "sparse", "wb") as file:
        file.seek(1 << 30)
        file.write(b"end")


def test_a_snapshot_shows_its_instant_is_read_only_and_restores_by_reference(cluster, a, b):
    populate(a)
    assert not (a / ".snapshots").exists()
    before = describe(a)
    restorable = describe(a, "ctime")
    cluster.dfs("snapshot", "create", "/work", "one")
    with open(b / "big", "r+b", buffering=0) as file:
        file.write(b"buffered")
        cluster.dfs("snapshot", "create", "/work", "two")
        file.write(b"later")

    shutil.rmtree(b / "sub")
    (b / "sub").write_text("a file now")
    (b / "new").mkdir()
    for top in (a, b):
        assert ".snapshots" not in os.listdir(top)
        assert sorted(os.listdir(top / ".snapshots")) == ["one", "two"]
        manifest.compare(before, describe(top / ".snapshots/one"))

    one = a / ".snapshots/one"
    assert (a / ".snapshots/two/big").read_bytes() == b"buffered" + (one / "big").read_bytes()[8:]
    assert (one / "big").samefile(one / "sub/link")
    assert not (one / "sparse").samefile(a / "sparse")
    assert cluster.dfs("cat", "/work/.snapshots/one/sub/deep/small").stdout == "small"

    cluster.du_equals_walk("/work/.snapshots/one", one)
    for call in (
        (one / "big").unlink,
        (one / "x").mkdir,
        (one / "x").touch,
        one.rmdir,
        lambda: (one / "big").write_text("x"),
        lambda: one.chmod(0),
    ):
        fails(errno.EROFS, call)
    assert cluster.dfs("snapshot", "diff", "/work", "one", "two").stdout == "M big\nM sub/link\n"
    assert {"path": "new", "change": "added"} in cluster.json("snapshot", "diff", "/work", "two")
    cluster.refused(1, "has a snapshot of this name", "snapshot", "create", "/work", "one")
    cluster.refused(1, "Not a directory", "snapshot", "create", "/work/big", "x")
    cluster.refused(1, "only the directory's owner", "snapshot", "rm", "/work", "one", **UNPRIVILEGED)
    cluster.refused(2, "without '/'", "snapshot", "create", "/work", "a/b")

    stored = cluster.json("df")["live_bytes"]
    cluster.dfs("snapshot", "restore", "/work", "one")
    manifest.compare(restorable, describe(b))
    assert cluster.json("snapshot", "diff", "/work", "one") == []
    assert cluster.json("snapshot", "restore", "/work", "one")["restored"] == 0

    os.chown(b / "sub", 1000, 1000)
    cluster.refused(1, "another owner", "snapshot", "restore", "/work", "one")
    shutil.rmtree(b / "sub")
    cluster.dfs("snapshot", "restore", "/work", "one", "sub/deep/small")
    assert (b / "sub/deep/small").read_text() == "small"
    assert os.listdir(b / "sub") == ["deep"]
    assert cluster.json("df")["live_bytes"] <= stored

    for name in ("one", "two"):
        cluster.dfs("snapshot", "rm", "/work", name)
    assert not (a / ".snapshots").exists()


def test_snapshots_are_locked_and_scheduled(cluster, a):
    """Locks, schedules, exclusive space, and a real entry named .snapshots."""
    cluster.dfs("set", "--trash", "off", "/work")
    (a / ".snapshots").write_bytes(bytes(1000))
    cluster.dfs("snapshot", "create", "/work", "locked", "--lock-until", "1h")
    assert (a / ".snapshots").is_file()

    (a / ".snapshots").unlink()
    fails(errno.ENOTEMPTY, a.rmdir)
    cluster.wait_for(
        "only the snapshot holds the file",
        lambda: cluster.json("snapshot", "ls", "/work")[0]["exclusive_bytes"] == 1000,
    )
    cluster.refused(1, "locked", "snapshot", "rm", "/work", "locked")
    cluster.refused(1, "only be extended", "snapshot", "lock", "/work", "locked", "--until", "1m")

    cluster.dfs("snapshot", "schedule", "/work", "--hourly", "1", "--weekly", "2")
    cluster.wait_for(
        "the schedule runs",
        lambda: {name[:6] for name in os.listdir(a / ".snapshots")} == {"locked", "hourly", "weekly"},
    )


def test_snapshots_under_writers_hold_a_gapless_prefix_and_a_sound_database(cluster, a, b):
    stop = threading.Event()
    done = {"files": 0, "rows": 0}
    rounds = size(100, 10)
    (a / "files").mkdir()

    def write_files():
        while not stop.wait(0.003):
            (a / f"files/{done['files']}").write_text(str(done["files"]))
            done["files"] += 1

    def commit():
        with contextlib.closing(sqlite3.connect(b / "db")) as database:
            database.executescript("create table t (n integer primary key, b); create index i on t (b)")
            while not stop.is_set():
                with database:
                    database.execute("insert into t (b) values (randomblob(200))")
                done["rows"] += 1

    bounds = []
    with concurrent.futures.ThreadPoolExecutor() as pool:
        writers = [pool.submit(write_files), pool.submit(commit)]
        try:
            for number in range(rounds):
                last = dict(done)
                cluster.wait_for(
                    "both writers advance", lambda last=last: all(done[key] > last[key] for key in done)
                )
                called = dict(done)
                cluster.dfs("snapshot", "create", "/work", str(number))
                bounds.append((called, dict(done)))
        finally:
            stop.set()
        for writer in writers:
            writer.result()

    verified = 0
    for number, (called, returned) in enumerate(bounds):
        top = b / f".snapshots/{number}"
        copy = Path(cluster.home, f"database-{number}")
        names = sorted(map(int, os.listdir(top / "files")))
        assert names == list(range(len(names))), (number, names, called)
        assert called["files"] <= len(names) <= returned["files"] + 1, (number, names, called)
        complete = max(called["files"], len(names) - 1)
        assert all((top / f"files/{name}").read_text() == str(name) for name in range(verified, complete)), (
            number
        )
        verified = complete
        # SQLite must be able to roll back the journal.
        shutil.copytree(top, copy, ignore=lambda *_: ["files"])
        with contextlib.closing(sqlite3.connect(copy / "db")) as database:
            assert database.execute("pragma integrity_check").fetchall() == [("ok",)], number
            assert (
                called["rows"]
                <= database.execute("select count(*) from t").fetchone()[0]
                <= returned["rows"] + 1
            ), number
        cluster.dfs("snapshot", "rm", "/work", str(number))
    print(f"{rounds} of {rounds}, during {done['files']} files and {done['rows']} commits")


def test_removed_files_come_back_for_their_owners_and_overwrite_nothing(cluster, a, b):
    populate(a / "tree")
    before = describe(a / "tree", "ctime", "mtime")
    shutil.rmtree(a / "tree")
    sync(a)
    # Only root's group could search `deep`.
    assert cluster.trash("/work", **UNPRIVILEGED) == []
    assert cluster.trash("/work", **UNPRIVILEGED | {"group": 0}) == ["/work/tree/sub/deep/small"]

    cluster.dfs("trash", "restore", "/work/tree")
    manifest.compare(before, describe(b / "tree"))
    assert cluster.trash("/work") == []

    for text in ("old", "new"):
        (a / "temporary").write_text(text)
        os.rename(a / "temporary", a / "file")
    cluster.refused(1, "File exists", "trash", "restore", "/work/file")
    cluster.refused(1, "nothing of yours", "trash", "restore", "/work/file", **UNPRIVILEGED)

    cluster.dfs("trash", "restore", "/work/file", "--to", "/work/earlier")
    assert [(b / name).read_text() for name in ("earlier", "file")] == ["old", "new"]
    a.chmod(0o1777)
    run("sh", "-ec", "mkdir own; echo mine >own/file; chmod 0 own/file; rm -rf own", cwd=a, **UNPRIVILEGED)
    cluster.dfs("trash", "restore", "/work/own/file", **UNPRIVILEGED)
    assert (b / "own/file").read_text() == "mine\n"
    assert (b / "own").stat().st_mode & 0o777 == 0o755

    cluster.dfs("set", "--trash", "1s", "/work/tree")
    shutil.rmtree(a / "tree")
    cluster.wait_for("entries expire", lambda: cluster.trash("/work") == ["/work/own"])


def test_versions_are_kept_and_restored(cluster, a, b):
    """Each close after a write keeps a version, also across an editor's rename."""

    def contents():
        return [
            cluster.dfs("versions", "cat", "/work/f", str(v["number"])).stdout.strip()
            for v in cluster.json("versions", "ls", "/work/f")
        ]

    (a / "f").write_text("1")
    cluster.dfs("set", "--versions", "3", "/work")
    run("sh", "-ec", "echo 2 >f; cat f; : >>f", cwd=a)
    assert contents() == ["1", "2"], contents()

    (b / "f").write_text("three")
    run("sed", "-i", "s/three/four/", str(a / "f"))
    assert contents() == ["2", "three", "four"], contents()

    cluster.dfs("versions", "restore", "/work/f", "2")
    assert (b / "f").read_text() == "2\n", contents()
    assert contents() == ["three", "four", "2"], contents()

    cluster.dfs("put", "-", "/work/f", input="put")
    assert contents() == ["four", "2", "put"], contents()
    cluster.refused(1, "no version 1", "versions", "cat", "/work/f", "1")

    (a / "f").chmod(0o600)
    cluster.refused(1, "Permission denied", "versions", "cat", "/work/f", **UNPRIVILEGED)


def fill(path, file_blocks):
    """Writes until EDQUOT, and returns the bytes that write(2) has accepted."""
    accepted = 0
    block = os.urandom(128 << 10)
    for number in itertools.count():
        with open(f"{path}-{number}", "wb", buffering=0) as file:
            try:
                for _ in range(file_blocks):
                    accepted += file.write(block)
            except OSError as error:
                assert error.errno == errno.EDQUOT, error
                return accepted


def test_quotas_limit_concurrent_writers(cluster, a, b):
    """Two writers stay within a quota and lose no accepted byte; quotas nest, and cause no EXDEV."""
    cluster.dfs("quota", "set", "/work", "--bytes", "100MiB")
    with concurrent.futures.ThreadPoolExecutor() as pool:
        accepted = sum(pool.map(fill, (a / "a", b / "b"), (1000, 4)))
    assert 90 * MIB <= cluster.du_equals_walk("/work", a)["bytes"] == accepted <= 100 * MIB, accepted
    assert shutil.disk_usage(b)[:2] == (100 * MIB, accepted), shutil.disk_usage(b)
    print(f"{accepted / MIB} MiB stored")

    for name in ("inner", "other"):
        (a / name).mkdir()
    cluster.dfs("quota", "set", "/work/inner", "--files", "2", "--bytes", "1GiB")
    (a / "inner/1").touch()
    os.rename(a / "a-0", a / "inner/2")
    fails(errno.EDQUOT, (b / "inner/3").touch)
    with open(b / "inner/1", "wb") as file:
        fails(errno.EDQUOT, os.posix_fallocate, file.fileno(), 0, 20 * MIB)
    fails(errno.EDQUOT, os.rename, b / "other", b / "inner/other")
    cluster.refused(1, "only root", "quota", "rm", "/work", **UNPRIVILEGED)
    assert [(q["path"], q["quota_files"]) for q in cluster.json("quota", "ls", "/work")] == [
        ("/work", None),
        ("/work/inner", 2),
    ]

    for path in [a / "inner/2", *a.glob("b-*")]:
        path.unlink()
    (b / "inner/3").write_bytes(bytes(MIB))


def test_asynchronous_creation_fails_at_exactly_the_quota(cluster, a, b):
    limit = size(20_000, 500)
    cluster.dfs("quota", "set", "/work", "--files", str(limit))
    for number in range(limit):
        os.mknod(a / str(number))
    fails(errno.EDQUOT, os.mknod, a / "one more")
    assert len(os.listdir(b)) == limit


def test_counters_equal_a_walk(cluster, a):
    """With links, moves, clones, sparse and open removed files, and a killed client."""
    populate(a / "x")
    (a / "y").mkdir()
    cluster.dfs("quota", "set", "/work/y", "--bytes", "50MiB")
    os.rename(a / "x/sub", a / "y/sub")
    run("cp", str(a / "x/big"), str(a / "y/clone"))
    run("fallocate", "-l", "51MiB", a / "x/huge")
    os.truncate(a / "x/huge", 2 << 40)
    for move in (os.link, os.rename):
        fails(errno.EDQUOT, move, a / "x/huge", a / "y/huge")
    run("fallocate", "--punch-hole", "-l", "51MiB", a / "x/huge")

    victim = cluster.mount("victim") / "work"
    fd = os.open(victim / "x/big", os.O_WRONLY | os.O_APPEND)
    for _ in range(3):
        os.write(fd, b"synced")
        os.fsync(fd)
    os.write(fd, b"buffered")
    cluster.kill("victim")
    with open(a / "y/removed", "wb", buffering=0) as file:
        (a / "y/removed").unlink()
        file.write(bytes(MIB))
        os.fsync(file.fileno())
        cluster.dfs("snapshot", "create", "/work", "after the kill")
        assert (a / ".snapshots/after the kill/y/sub/link").read_bytes()[3 * MIB :].startswith(b"synced" * 3)
        assert cluster.du_equals_walk("/work/x", a / "x")["stored_bytes"] < 4 * MIB
        cluster.du_equals_walk("/work/y", a / "y")


def test_the_trash_counts_as_free_space_and_gives_way_oldest_first(cluster, a):
    (a / "oldest").write_text("goes")
    (a / "oldest").unlink()
    for number in range(10):
        write_synced(a.parent / str(number), os.urandom(10 * MIB))
        (a.parent / str(number)).unlink()
    sync(a.parent)
    assert cluster.trash("/work") == ["/work/oldest"]

    # The leader moves removed inodes to the trash in the background.
    cluster.wait_for("the trash has the removed files", lambda: cluster.json("df")["trash_bytes"] >= 90 * MIB)
    space = cluster.json("df")
    assert space["free_bytes"] > CAPACITY - space["trash_bytes"], space

    (a / "newest").write_text("stays")
    (a / "newest").unlink()
    with open(a / "large", "wb") as file:
        file.writelines([os.urandom(MIB)] * 120)
    # The mount may still buffer the data that needs the room.
    cluster.wait_for("only the newest entry is left", lambda: cluster.trash("/work") == ["/work/newest"])


def test_everything_survives_a_failover_and_a_restore(cluster, a, b):
    populate(a / "tree")
    cluster.dfs("set", "--versions", "3", "/work")
    cluster.dfs("quota", "set", "/work", "--bytes", "1TiB")
    (a / "f").write_text("first")
    cluster.dfs("snapshot", "create", "/work", "locked", "--lock-until", "1h")
    (b / "f").write_text("second")
    (a / "newest").write_text("stays")
    (a / "newest").unlink()

    def state():
        lists = [
            ("snapshot", "ls", "/work"),
            ("versions", "ls", "/work/f"),
            ("trash", "ls", "/work"),
            ("quota", "ls"),
            ("du", "/"),
        ]
        return [cluster.json(*command) for command in lists], cluster.dfs(
            "cat", "/work/.snapshots/locked/f"
        ).stdout

    for name in "ab":
        sync(cluster.place(name))
        cluster.stop(name)
    before = state()
    assert all(before[0])

    cluster.kill(cluster.leader())
    cluster.wait_ready()
    assert state() == before

    cluster.run(
        "dfs-master", "backup", "--config", cluster.config(cluster.leader()), f"{cluster.home}/backup"
    )
    for name in set(cluster.masters) & cluster.processes.keys():
        cluster.kill(name)
    for name in cluster.masters:
        shutil.rmtree(cluster.data(name))
    del cluster.masters[1:]
    cluster.settings = {}
    cluster.configure("master-1")
    cluster.run("dfs-master", "restore", "--config", cluster.config("master-1"), f"{cluster.home}/backup")
    cluster.start("master-1")
    cluster.wait_ready()
    assert state() == before

    cluster.dfs("trash", "restore", "/work/newest")
    cluster.dfs("snapshot", "create", "/", "restored")
    assert cluster.dfs("cat", "/.snapshots/restored/work/newest").stdout == "stays"
    cluster.fsck(30)


def test_below_level_8_a_restore_says_that_an_identity_stays_locked_out(sandbox):
    settings = {"replicas": 1, "authentication": "optional", "initial_level": 7}
    cluster = Cluster(sandbox, chunkds=1, settings=settings).up()
    cluster.dfs("mkdir", "/home")
    cluster.dfs("put", "-", "/home/file", input="kept")
    cluster.as_admin("access", "create", "ann", "--path", "/home", "--out", cluster.home / "ann.credential")

    cluster.dfs("rm", "-r", "/home")
    cluster.refused(1, "identities stay locked out", "trash", "restore", "/home")
    assert cluster.dfs("cat", "/home/file").stdout == "kept"
