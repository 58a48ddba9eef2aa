"""Snapshots, trash, versions, quotas and du, through two mounts and the CLI. usage: undo.py WORK"""

import concurrent.futures
import contextlib
import errno
import glob
import itertools
import json
import os
import shutil
import sqlite3
import stat
import sys
import threading
from pathlib import Path

import manifest
from loopback import Cluster, fsync_path, isolate, step
from namespaces import run

FULL = os.environ.get("DFS_TEST_SIZE", "full") == "full"
MIB = 1 << 20
CAPACITY = 200 * MIB
USER = {"user": 1000, "group": 1000, "extra_groups": []}


class Undo(Cluster):
    def json(self, *arguments, **more):
        return json.loads(self.dfs("--json", *arguments, **more).stdout)

    def refused(self, status, text, *arguments, **more):
        result = self.dfs(*arguments, check=False, **more)
        assert result.returncode == status and text in result.stderr and result.stderr.count("\n") == 1, result

    def trash(self, path="/", **more):
        return [entry["path"] for entry in self.json("trash", "ls", path, **more)]

    def du_equals_walk(self, path, top):
        counted = self.json("du", path)
        found = [entry.lstat() for entry in top.rglob("*")]
        directories = sum(stat.S_ISDIR(info.st_mode) for info in found)
        walked = sum(info.st_size for info in found if stat.S_ISREG(info.st_mode)), len(found) - directories, directories
        assert (counted["bytes"], counted["files"], counted["directories"]) == walked, (path, counted, walked)
        return counted


def fails(code, call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        assert error.errno == code, error
    else:
        raise AssertionError(f"{call} did not fail with {errno.errorcode[code]}")


def describe(top, *ignored):
    tree = manifest.describe(top)
    return {path: {key: value for key, value in entry.items() if key not in ("ino", *ignored)} for path, entry in tree.items()}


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


def snapshots(cluster, a, b):
    """A snapshot shows its instant, is read-only, and restores by reference."""
    populate(a)
    assert not (a / ".snapshots").exists()
    before, restorable = describe(a), describe(a, "ctime")
    cluster.dfs("snapshot", "create", "/snapshots", "one")
    with open(b / "big", "r+b", buffering=0) as file:
        file.write(b"buffered")
        cluster.dfs("snapshot", "create", "/snapshots", "two")
        file.write(b"later")
    shutil.rmtree(b / "sub")
    (b / "sub").write_text("a file now")
    (b / "new").mkdir()
    for top in (a, b):
        assert ".snapshots" not in os.listdir(top) and sorted(os.listdir(top / ".snapshots")) == ["one", "two"]
        manifest.compare(before, describe(top / ".snapshots/one"))
    one = a / ".snapshots/one"
    assert (a / ".snapshots/two/big").read_bytes() == b"buffered" + (one / "big").read_bytes()[8:]
    assert (one / "big").samefile(one / "sub/link") and not (one / "sparse").samefile(a / "sparse")
    assert cluster.dfs("cat", "/snapshots/.snapshots/one/sub/deep/small").stdout == "small"
    cluster.du_equals_walk("/snapshots/.snapshots/one", one)
    for call in ((one / "big").unlink, (one / "x").mkdir, (one / "x").touch, one.rmdir, lambda: (one / "big").write_text("x"), lambda: one.chmod(0)):
        fails(errno.EROFS, call)
    assert cluster.dfs("snapshot", "diff", "/snapshots", "one", "two").stdout == "M big\nM sub/link\n"
    assert {"path": "new", "change": "added"} in cluster.json("snapshot", "diff", "/snapshots", "two")
    cluster.refused(1, "has a snapshot of this name", "snapshot", "create", "/snapshots", "one")
    cluster.refused(1, "Not a directory", "snapshot", "create", "/snapshots/big", "x")
    cluster.refused(1, "only the directory's owner", "snapshot", "rm", "/snapshots", "one", **USER)
    cluster.refused(2, "without '/'", "snapshot", "create", "/snapshots", "a/b")
    stored = cluster.json("df")["live_bytes"]
    cluster.dfs("snapshot", "restore", "/snapshots", "one")
    manifest.compare(restorable, describe(b))
    assert cluster.json("snapshot", "diff", "/snapshots", "one") == [] and cluster.json("snapshot", "restore", "/snapshots", "one")["restored"] == 0
    os.chown(b / "sub", 1000, 1000)
    cluster.refused(1, "another owner", "snapshot", "restore", "/snapshots", "one")
    shutil.rmtree(b / "sub")
    cluster.dfs("snapshot", "restore", "/snapshots", "one", "sub/deep/small")
    assert (b / "sub/deep/small").read_text() == "small" and os.listdir(b / "sub") == ["deep"]
    assert cluster.json("df")["live_bytes"] <= stored
    for name in ("one", "two"):
        cluster.dfs("snapshot", "rm", "/snapshots", name)
    assert not (a / ".snapshots").exists()


def retention(cluster, a, _):
    """Locks, schedules, exclusive space, and a real entry named .snapshots."""
    cluster.dfs("set", "--trash", "off", "/retention")
    (a / ".snapshots").write_bytes(bytes(1000))
    cluster.dfs("snapshot", "create", "/retention", "locked", "--lock-until", "1h")
    assert (a / ".snapshots").is_file()
    (a / ".snapshots").unlink()
    fails(errno.ENOTEMPTY, a.rmdir)
    cluster.wait(20, "only the snapshot holds the file", lambda: cluster.json("snapshot", "ls", "/retention")[0]["exclusive_bytes"] == 1000)
    cluster.refused(1, "locked", "snapshot", "rm", "/retention", "locked")
    cluster.refused(1, "only be extended", "snapshot", "lock", "/retention", "locked", "--until", "1m")
    cluster.dfs("snapshot", "schedule", "/retention", "--hourly", "1", "--weekly", "2")
    cluster.wait(20, "the schedule runs", lambda: {name[:6] for name in os.listdir(a / ".snapshots")} == {"locked", "hourly", "weekly"})


def instant(cluster, a, b):
    """Snapshots under two writers hold a gapless prefix and a sound database."""
    stop, done, rounds = threading.Event(), {"files": 0, "rows": 0}, 100 if FULL else 10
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
                cluster.wait(30, "both writers advance", lambda last=last: all(done[key] > last[key] for key in done))
                called = dict(done)
                cluster.dfs("snapshot", "create", "/instant", str(number))
                bounds.append((called, dict(done)))
        finally:
            stop.set()
        for writer in writers:
            writer.result()
    verified = 0
    for number, (called, returned) in enumerate(bounds):
        top, copy = b / f".snapshots/{number}", Path(cluster.home, f"database-{number}")
        names = sorted(map(int, os.listdir(top / "files")))
        assert names == list(range(len(names))) and called["files"] <= len(names) <= returned["files"] + 1, (number, names, called)
        complete = max(called["files"], len(names) - 1)
        assert all((top / f"files/{name}").read_text() == str(name) for name in range(verified, complete)), number
        verified = complete
        # SQLite must be able to roll back the journal.
        shutil.copytree(top, copy, ignore=lambda *_: ["files"])
        with contextlib.closing(sqlite3.connect(copy / "db")) as database:
            assert database.execute("pragma integrity_check").fetchall() == [("ok",)], number
            assert called["rows"] <= database.execute("select count(*) from t").fetchone()[0] <= returned["rows"] + 1, number
        cluster.dfs("snapshot", "rm", "/instant", str(number))
    step(f"  {rounds} of {rounds}, during {done['files']} files and {done['rows']} commits")


def trash(cluster, a, b):
    """Removed and replaced files come back, for their owners only, and overwrite nothing."""
    populate(a / "tree")
    before = describe(a / "tree", "ctime", "mtime")
    shutil.rmtree(a / "tree")
    assert cluster.trash("/trash", **USER) == ["/trash/tree/sub/deep/small"]
    cluster.dfs("trash", "restore", "/trash/tree")
    manifest.compare(before, describe(b / "tree"))
    assert cluster.trash("/trash") == []
    for text in ("old", "new"):
        (a / "temporary").write_text(text)
        os.rename(a / "temporary", a / "file")
    cluster.refused(1, "File exists", "trash", "restore", "/trash/file")
    cluster.refused(1, "nothing of yours", "trash", "restore", "/trash/file", **USER)
    cluster.dfs("trash", "restore", "/trash/file", "--to", "/trash/earlier")
    assert [(b / name).read_text() for name in ("earlier", "file")] == ["old", "new"]
    a.chmod(0o1777)
    run("sh", "-ec", "mkdir own; echo mine >own/file; chmod 0 own/file; rm -rf own", cwd=a, **USER)
    cluster.dfs("trash", "restore", "/trash/own/file", **USER)
    assert (b / "own/file").read_text() == "mine\n" and (b / "own").stat().st_mode & 0o777 == 0o755
    cluster.dfs("set", "--trash", "1s", "/trash/tree")
    shutil.rmtree(a / "tree")
    cluster.wait(20, "entries expire", lambda: cluster.trash("/trash") == ["/trash/own"])


def versions(cluster, a, b):
    """Each close after a write keeps a version, also across an editor's rename."""

    def contents():
        return [cluster.dfs("versions", "cat", "/versions/f", str(v["number"])).stdout.strip() for v in cluster.json("versions", "ls", "/versions/f")]

    (a / "f").write_text("1")
    cluster.dfs("set", "--versions", "3", "/versions")
    run("sh", "-ec", "echo 2 >f; cat f; : >>f", cwd=a)
    assert contents() == ["1", "2"], contents()
    (b / "f").write_text("three")
    run("sed", "-i", "s/three/four/", str(a / "f"))
    assert contents() == ["2", "three", "four"], contents()
    cluster.dfs("versions", "restore", "/versions/f", "2")
    assert (b / "f").read_text() == "2\n" and contents() == ["three", "four", "2"], contents()
    cluster.dfs("put", "-", "/versions/f", input="put")
    assert contents() == ["four", "2", "put"], contents()
    cluster.refused(1, "no version 1", "versions", "cat", "/versions/f", "1")
    (a / "f").chmod(0o600)
    cluster.refused(1, "Permission denied", "versions", "cat", "/versions/f", **USER)


def fill(path, file_blocks):
    """Writes until EDQUOT, and returns the bytes that write(2) has accepted."""
    accepted, block = 0, os.urandom(128 << 10)
    for number in itertools.count():
        with open(f"{path}-{number}", "wb", buffering=0) as file:
            try:
                for _ in range(file_blocks):
                    accepted += file.write(block)
            except OSError as error:
                assert error.errno == errno.EDQUOT, error
                return accepted


def quotas(cluster, a, b):
    """Two writers stay within a quota and lose no accepted byte; quotas nest, and cause no EXDEV."""
    cluster.dfs("quota", "set", "/quotas", "--bytes", "100MiB")
    with concurrent.futures.ThreadPoolExecutor() as pool:
        accepted = sum(pool.map(fill, (a / "a", b / "b"), (1000, 4)))
    assert 90 * MIB <= cluster.du_equals_walk("/quotas", a)["bytes"] == accepted <= 100 * MIB, accepted
    assert shutil.disk_usage(b)[:2] == (100 * MIB, accepted), shutil.disk_usage(b)
    step(f"  {accepted / MIB} MiB stored")
    for name in ("inner", "other"):
        (a / name).mkdir()
    cluster.dfs("quota", "set", "/quotas/inner", "--files", "2", "--bytes", "1GiB")
    (a / "inner/1").touch()
    os.rename(a / "a-0", a / "inner/2")
    fails(errno.EDQUOT, (b / "inner/3").touch)
    fails(errno.EDQUOT, os.truncate, b / "inner/1", 20 * MIB)
    fails(errno.EDQUOT, os.rename, b / "other", b / "inner/other")
    cluster.refused(1, "only root", "quota", "rm", "/quotas", **USER)
    assert [(q["path"], q["quota_files"]) for q in cluster.json("quota", "ls", "/quotas")] == [("/quotas", None), ("/quotas/inner", 2)]
    for path in [a / "inner/2", *a.glob("b-*")]:
        path.unlink()
    (b / "inner/3").write_bytes(bytes(MIB))


def approach(cluster, a, b):
    """A client that creates files asynchronously gets EDQUOT at exactly the limit."""
    limit = 20_000 if FULL else 500
    cluster.dfs("quota", "set", "/approach", "--files", str(limit))
    for number in range(limit):
        os.mknod(a / str(number))
    fails(errno.EDQUOT, os.mknod, a / "one more")
    assert len(os.listdir(b)) == limit


def counters(cluster, a, _):
    """Counters equal a walk with links, moves, clones, sparse and open removed files, and a killed client."""
    populate(a / "x")
    (a / "y").mkdir()
    cluster.dfs("quota", "set", "/counters/y", "--bytes", "1TiB")
    os.rename(a / "x/sub", a / "y/sub")
    run("cp", str(a / "x/big"), str(a / "y/clone"))
    (a / "x/huge").touch()
    os.truncate(a / "x/huge", 2 << 40)
    for move in (os.link, os.rename):
        fails(errno.EDQUOT, move, a / "x/huge", a / "y/huge")
    victim = Path(cluster.mount("victim"), "counters")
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
        cluster.dfs("snapshot", "create", "/counters", "after the kill")
        assert (a / ".snapshots/after the kill/y/sub/link").read_bytes()[3 * MIB :].startswith(b"synced" * 3)
        assert cluster.du_equals_walk("/counters/x", a / "x")["stored_bytes"] < 4 * MIB
        cluster.du_equals_walk("/counters/y", a / "y")


def pressure(cluster, a, _):
    """The trash counts as free space, and gives way oldest first."""
    space = cluster.json("df")
    assert space["trash_bytes"] >= 90 * MIB and space["free_bytes"] > CAPACITY - space["trash_bytes"], space
    (a / "newest").write_text("stays")
    (a / "newest").unlink()
    with open(a / "large", "wb") as file:
        file.writelines([os.urandom(MIB)] * 120)
    assert cluster.trash("/trash") == [] and cluster.trash("/pressure") == ["/pressure/newest"]


def recovery(cluster, *_):
    """Everything survives a failover, and a restore from a backup."""

    def state():
        lists = [("snapshot", "ls", "/counters"), ("versions", "ls", "/versions/f"), ("trash", "ls", "/pressure"), ("quota", "ls"), ("du", "/")]
        return [cluster.json(*command) for command in lists], cluster.dfs("cat", "/retention/.snapshots/locked/.snapshots").stdout

    for name in "ab":
        fsync_path(cluster.place(name))
        cluster.stop(name)
    before = state()
    cluster.kill(cluster.leader())
    cluster.wait_ready()
    assert state() == before
    cluster.run("dfs-master", "backup", "--config", cluster.config(cluster.leader()), f"{cluster.home}/backup")
    for name in set(cluster.masters) & cluster.processes.keys():
        cluster.kill(name)
    for data in glob.glob(cluster.data("master-*")):
        shutil.rmtree(data)
    del cluster.masters[1:]
    cluster.configure("master-1", {})
    cluster.run("dfs-master", "restore", "--config", cluster.config("master-1"), f"{cluster.home}/backup")
    cluster.start("master-1")
    cluster.wait_ready()
    assert state() == before
    cluster.dfs("trash", "restore", "/pressure/newest")
    cluster.dfs("snapshot", "create", "/", "restored")
    assert cluster.dfs("cat", "/.snapshots/restored/pressure/newest").stdout == "stays"
    cluster.fsck(30)


def main():
    isolate()
    os.umask(0o022)
    # The build directory may be closed to other users.
    programs = Path(sys.argv[1], "bin")
    programs.mkdir()
    shutil.copy(f"{os.environ['DFS_BIN_DIR']}/dfs", programs)
    for name in ("dfs-master", "dfs-chunkd", "dfs-mount"):
        (programs / name).symlink_to(f"{os.environ['DFS_BIN_DIR']}/{name}")
    with Undo(sys.argv[1], programs, 3, 1, {"replicas": 1, "chunk_size": "4MiB", "session_ttl_s": 7}) as cluster:
        cluster.configure("chunkd-1", {"capacity": CAPACITY})
        cluster.start(*cluster.masters, *cluster.chunkds)
        cluster.wait_ready()
        mounts = [cluster.mount(name) for name in "ab"]
        del cluster.environment["RUST_LOG"]
        for part in (snapshots, retention, trash, versions, instant, approach, counters, quotas, pressure, recovery):
            step(part.__doc__)
            a, b = (Path(mount, part.__name__) for mount in mounts)
            a.mkdir()
            part(cluster, a, b)
            cluster.dfs("fsck")


if __name__ == "__main__":
    main()
