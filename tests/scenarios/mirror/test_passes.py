"""What a pass copies and sends, what it refuses, and what others may do to its target."""

import errno
import os
import re
import stat
import struct

import pytest

from harness.basics import PATIENCE, run, wait_for
from scenarios.compatibility.json_shapes import Catalog, shape_of

from .pair import MIB, Pair, noise, overwrite

CAP_NET_RAW = struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0)


def shell(directory, script):
    run("bash", "-euc", script, cwd=directory)


def test_every_kind_of_inode_and_attribute_is_kept(pair):
    top = pair.original
    shell(
        top,
        """mkdir -p a/b/c shared frozen; echo 1 >a/file; ln a/file a/b/link; echo 2 >shared/without-acl
        ln -s ../nowhere a/symlink; chown -h 7:8 a/symlink; mkfifo fifo; ln fifo a/fifo; mknod null c 1 3
        setfacl -m u:1000:rwx,d:g:50:rx shared; echo 3 >shared/with-acl; chmod g+s,+t shared
        echo 4 >program; chown 1000:50 program; chmod 6755 program; touch -d 1960-01-01 a/b/c
        truncate -s 1T sparse; echo 5 >log; echo 6 >frozen/file; chattr +a log; chattr +i frozen/file frozen
        echo 7 >$'line\\nbreak\\xff'; chown 9:9 .; chmod 750 .""",
    )
    os.mknod(top / "socket", stat.S_IFSOCK | 0o600)
    overwrite(top / "sparse", 1 << 35, noise(3 * MIB))
    os.setxattr(top / "program", "security.capability", CAP_NET_RAW)
    for name, length in [("user.small", 0), ("trusted.large", 60_000)]:
        os.setxattr(top / "a/file", name, noise(length))
    pair.mirror()

    shell(
        top,
        """mv a/b b; mv a b/c/a; mv b/c/a/file swap; mv fifo b/c/a/file; mv swap fifo; rm null; mkdir null
        chattr -i frozen frozen/file; echo 8 >>frozen/file; mv frozen/file frozen/moved; chattr -R +i frozen
        echo 9 >>log; setfacl -b shared/with-acl; setfattr -x user.small fifo; echo 10 >>program
        fallocate --punch-hole --offset 32G --length 1M sparse; truncate -s 64G sparse""",
    )
    os.setxattr(top / "program", "security.capability", CAP_NET_RAW)
    assert pair.mirror()["data_bytes"] < 100

    report = pair.verify()
    assert report["ok"] and report["bytes"] > 2 * MIB > 10 * report["received_bytes"]
    assert pair.target.json("trash", "ls", pair.path) == []


def test_only_changed_ranges_are_sent_compressed(pair):
    directory = pair.original / "old"
    directory.mkdir()
    data = noise(8 * MIB)
    (directory / "noise").write_bytes(data)
    (directory / "text").write_bytes(b"a line of a log\n" * (MIB // 2))
    assert 8 * MIB < pair.mirror()["received_bytes"] < 9 * MIB

    directory = directory.rename(pair.original / "new")
    overwrite(directory / "noise", 3 * MIB + 5, noise(1000))
    report = pair.mirror()
    assert report["data_bytes"] == 1000 and report["received_bytes"] < MIB // 16

    (directory / "noise").write_bytes(data)
    # Other writers void such a record when they set the time of a file that they have overwritten.
    os.setxattr(directory / "noise", "user.s3.v1", b'{"content":{}}')
    assert pair.mirror()["received_bytes"] < MIB // 2


def test_an_interrupted_pass_resumes_within_a_file(pair):
    (pair.original / "large").write_bytes(noise(16 * MIB))
    pair.start_slow_pass()
    pair.refused("another mirror to it is running")
    pair.stop()
    pair.target.refused(1, "has finished no pass", "mirror", "promote", pair.path)

    (pair.original / "later").touch()
    assert pair.mirror()["received_bytes"] < 15.5 * MIB


def test_the_target_is_read_only_but_has_its_own_policy(pair):
    shell(pair.original, "mkdir dir; echo 1 >file")
    snapshot = pair.mirror()["snapshot"]
    file = pair.copy / "file"
    outside = pair.copy.with_suffix(".outside")
    outside.touch()

    for change in [
        lambda: file.open("a"),
        file.unlink,
        lambda: file.chmod(0o777),
        lambda: os.truncate(file, 0),
        lambda: os.setxattr(file, "user.a", b""),
        lambda: os.link(file, outside.with_suffix(".link")),
        lambda: file.rename(outside),
        lambda: outside.rename(file),
        (pair.copy / "dir/new").mkdir,
        lambda: pair.copy.chmod(0o777),
    ]:
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EROFS):
            change()
    pair.target.refused(1, "mirror needs this snapshot", "snapshot", "rm", pair.path, snapshot)
    pair.target.refused(1, "read-only", "snapshot", "create", f"{pair.path}/dir", "inner")
    pair.target.dfs("cat", f"{pair.path}/file")

    pair.target.dfs("set", "--replicas", 2, "-r", pair.path)
    (pair.original / "dir/new").write_text("2")
    pair.mirror()
    assert os.getxattr(pair.copy / "dir/new", "user.dfs.replication") == b"2"


def test_credentials_reach_no_further_than_the_mirror_needs(pair):
    reader, writer, other = [pair.target.home / f"{name}.credential" for name in ("reader", "writer", "other")]
    pair.source.dfs("access", "create", "reader", "--read-only", "--path", pair.path, "--out", reader)
    pair.target.dfs("mkdir", pair.path)
    pair.target.dfs("access", "create", "writer", "--path", pair.path, "--out", writer)
    pair.target.dfs("access", "create", "other", "--out", other)
    pair.arguments = ["/", "/", "--from", reader, "--credential", writer]
    for name in ("one", "two"):
        (pair.original / name).write_bytes(noise(MIB))
        snapshot = pair.mirror()["snapshot"]

    assert pair.verify()["ok"]
    for command in (["rm", "/one"], ["snapshot", "create", "/", "own"], ["snapshot", "rm", "/", snapshot]):
        pair.source.refused(1, "read-only", "--credential", reader, *command)
    pair.target.refused(1, "credential of writer", "--credential", other, "mirror", "promote", pair.path)

    pair.arguments[:4] = [pair.path, "/", "--from", pair.credential]
    pair.mirror()
    assert snapshot in pair.snapshots(pair.source)
    pair.source.dfs("access", "revoke", "reader")
    assert [pair.mirror()["snapshot"]] == pair.snapshots(pair.source)

    pair.promote()
    pair.refused("only an admin credential", "--resync")


def test_mistakes_are_refused_with_the_cause(pair):
    (pair.original / "file").write_text("source")
    pair.copy.mkdir()
    (pair.copy / "file").write_text("own")
    pair.refused("the target is not empty")
    (pair.copy / "file").unlink()
    pair.mirror()

    pair.reversed().refused("the source is itself a mirror's target", "--resync")
    pair.source.refused(2, "a credential of this cluster", "mirror", "run", *pair.arguments)
    for text, source, target in [
        ("are the arguments swapped", "/copy", "/absent"),
        ("the mirror of another directory", "/", pair.path),
        ("read-only", pair.path, f"{pair.path}/inner"),
    ]:
        pair.target.refused(1, text, "mirror", "run", source, target, "--from", pair.credential)
    assert not pair.target.succeeds("stat", "/absent")


def test_the_target_has_its_own_retention(pair):
    locked = pair.mirror("--keep", 2, "--keep-hourly", 0, "--keep-daily", 0)["snapshot"]
    pair.target.dfs("snapshot", "lock", pair.path, locked, "--until", "1h")
    pair.target.dfs("snapshot", "create", pair.path, "own")

    later = [pair.mirror()["snapshot"] for _ in range(3)]
    assert pair.snapshots(pair.target) == [locked, "own", *later[1:]]
    assert pair.snapshots(pair.source) == later[2:]
    assert "not_permitted" not in pair.target.dfs("--json", "audit", "--path", pair.path).stdout


def test_both_clusters_warn_of_a_stalled_mirror_whose_snapshot_may_be_deleted(pair):
    shell(pair.original, "mkdir kept gone; echo 1 >gone/file; echo 2 >kept/same-time")
    (pair.original / "kept/large").write_bytes(noise(4 * MIB))
    snapshot = pair.mirror("--max-lag", "1s")["snapshot"]
    pair.source.wait_shown(f"a stalled mirror keeps the snapshot {snapshot}")
    pair.target.wait_shown(f"the mirror to {pair.path} is .* behind")
    label = f'{{inode="{pair.status()["ino"]}"}}'
    lag, limit, missing, received = [
        pair.target.metric(pair.target.leader(), f"dfs_cluster_mirror_{name}{label}")
        for name in ("lag_seconds", "lag_limit_seconds", "missing_files", "received_bytes_total")
    ]
    assert lag > limit == 1 and missing == 0 and received > 4 * MIB
    assert pair.source.metric(pair.source.leader(), "dfs_cluster_mirror_stalled_snapshots") == 1

    pair.source.dfs("snapshot", "rm", pair.path, snapshot)
    shell(pair.original, "touch -r kept/same-time gone; echo 3 >kept/same-time")
    shell(pair.original, "touch -r gone kept/same-time; rm -r gone")
    directory = (pair.copy / "kept").stat().st_ino
    assert pair.mirror("--max-lag", "1h")["received_bytes"] < MIB // 8
    assert (pair.copy / "kept").stat().st_ino == directory
    assert not re.search("mirror (to|keeps)", pair.source.dfs("status").stdout + pair.target.dfs("status").stdout)


def test_a_full_target_shows_the_cause_and_the_pass_goes_on_with_more_room(pair):
    pair.mirror()
    pair.target.dfs("quota", "set", pair.path, "--bytes", "1MiB")
    (pair.original / "large").write_bytes(noise(4 * MIB))
    pair.start()
    wait_for("the error", lambda: "quota" in (pair.status()["error"] or "").lower())

    before = pair.status()["last"]["snapshot"]
    pair.target.dfs("quota", "set", pair.path, "--bytes", "1GiB")
    wait_for("a pass", lambda: pair.status()["last"]["snapshot"] != before)
    assert pair.verify()["bytes"] == 4 * MIB
    pair.stop()

    pair.target.dfs("quota", "set", pair.path, "--bytes", "6MiB")
    (pair.original / "large").rename(pair.original / "counted-once")
    pair.mirror()

    (pair.original / "mistake").write_bytes(noise(4 * MIB))
    pair.refused("quota")
    (pair.original / "mistake").unlink()
    pair.refused("quota")
    pair.mirror()


def test_two_mirrors_share_a_source(pair):
    second = Pair(pair.source, pair.target, pair.credential, pair.name)
    second.arguments[1] = "/second"
    second.copy = pair.copy.with_name("second")
    for number, mirror in enumerate([pair, second, second, pair, second]):
        (pair.original / str(number)).write_text("new")
        mirror.mirror()


def test_snapshot_diff_shows_renames_and_ranges_on_request(pair):
    shell(pair.original, "mkdir dir closed; echo 0123456789 >dir/file; ln dir/file link; chmod 700 closed")
    pair.source.dfs("snapshot", "create", pair.path, "a")
    shell(pair.original, "mv dir moved; touch closed/secret")
    overwrite(pair.original / "link", 2, b"abc")
    pair.source.dfs("snapshot", "create", pair.path, "b")

    diff = ["snapshot", "diff", pair.path, "a"]
    assert pair.source.json(*diff, "b") == pair.source.json(*diff)
    assert pair.source.json(*diff, "b", "--renames") == [
        {"path": "closed/secret", "change": "added"},
        {"path": "link", "change": "modified", "ranges": [{"offset": 2, "length": 3}]},
        {"path": "moved", "change": "renamed", "from": "dir"},
    ]

    user = pair.source.home / "user.credential"
    pair.source.dfs("access", "create", "user", "--user", "1000:1000", "--out", user)
    pair.source.refused(1, "Permission denied", "--credential", user, *diff, "b", "--renames")


def test_the_json_output_is_that_of_the_reference(pair):
    catalog = Catalog(pair.target.json("json-schema"))
    catalog.check("mirror run", shape_of(pair.passes()))
    catalog.check("mirror verify", shape_of([pair.verify()]))
    for site in (pair.source, pair.target):
        catalog.check("mirror status", shape_of([site.json("mirror", "status", pair.path)]))
    catalog.check("mirror promote", shape_of([pair.promote()]))

    (pair.original / "stranded").touch()
    pair.source.dfs("quota", "set", pair.path, "--files", 100)
    pair.reversed().passes()
    catalog.check("mirror stranded", shape_of([pair.source.json("mirror", "stranded", pair.path)]))


@pytest.mark.parametrize("side", ["source", "target"])
def test_a_running_mirror_ends_when_a_directory_leaves_its_path(pair, side):
    pair.start()
    wait_for("a pass", lambda: pair.status().get("last"))
    getattr(pair, side).dfs("mv", pair.path, f"{pair.path}-moved")

    assert pair.target.processes.pop(pair.name).wait(PATIENCE) == 1
    assert f"the {side} directory was renamed" in pair.target.log(pair.name)
