"""Listings, symlinks, copies, transfers, snapshots, watches and errors."""

import asyncio
import errno
import os
import random
import stat
from itertools import takewhile

import fsspec
import pytest
from fsspec.implementations.asyn_wrapper import AsyncFileSystemWrapper

from harness.actor import PATIENCE
from harness.basics import MIB
from harness.calls import sync, write_synced


def permissions(path):
    return stat.S_IMODE(path.stat().st_mode)


def tree(directory):
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_attributes_are_those_of_the_mount(fs, top, mnt):
    name = os.fsdecode(b"not UTF-8: \xff")
    write_synced(mnt / name, b"data")
    os.chown(mnt / name, 12, 34)
    (mnt / "sub").mkdir()
    status = (mnt / name).stat()

    file, directory = fs.ls(top)
    expected = {"name": f"{top}/{name}", "type": "file", "size": 4, "mode": status.st_mode, "uid": 12, "gid": 34, "islink": False}
    assert {key: file[key] for key in expected} == expected
    assert file["mtime"] == pytest.approx(status.st_mtime, abs=1e-5)
    assert [file] == [fs.info(f"dfs:/{top}//./{name}")] == fs.ls(f"{top}/{name}")
    assert (directory["name"], directory["type"]) == (f"{top}/sub", "directory")


def test_a_listing_has_exact_sizes_beside_buffered_writes(fs, top, mnt):
    with open(mnt / "a", "wb", buffering=0) as a, open(mnt / "b", "wb", buffering=0) as b:
        for count in (1, 2, 3):
            a.write(bytes(10))
            b.write(bytes(1000))
            assert [entry["size"] for entry in fs.ls(top)] == [10 * count, 1000 * count]

            (mnt / "c").write_bytes(bytes(count))
            assert fs.du(top) == 1011 * count
            (mnt / "c").unlink()


def test_a_listing_of_several_pages_has_each_name_once(fs, top, mnt):
    names = [f"{number:04}" for number in range(1100)]
    for name in names:
        os.mknod(mnt / name)

    paths = [f"{top}/{name}" for name in names]
    assert fs.ls(top, detail=False) == [entry["name"] for entry in fs.ls(top)] == paths


def test_the_asynchronous_wrapper_walks(fs, top):
    async def walk():
        return [step async for step in AsyncFileSystemWrapper(fs, asynchronous=True)._walk(top)]

    fs.touch(f"{top}/file")
    assert asyncio.run(walk()) == [(top, [], ["file"])]


def test_a_hugging_face_cache_is_read_through_its_links(fs, top, mnt, tmp_path):
    files = {"config.json": b"{}", "model.safetensors": b"weights"}
    (mnt / "blobs").mkdir()
    (mnt / "snapshots/abc").mkdir(parents=True)
    for number, (name, data) in enumerate(files.items()):
        (mnt / f"blobs/{number}").write_bytes(data)
        (mnt / "snapshots/abc" / name).symlink_to(f"../../blobs/{number}")

    revision = f"{top}/snapshots/abc"
    listed = [(entry["type"], entry["size"], entry["islink"], entry["destination"]) for entry in fs.ls(revision)]
    assert listed == [("file", 2, True, "../../blobs/0"), ("file", 7, True, "../../blobs/1")]
    assert fs.cat(f"{revision}/*") == {f"{revision}/{name}": data for name, data in files.items()}

    fs.get(revision, str(tmp_path / "model"), recursive=True)
    fs.copy(revision, f"{top}/model", recursive=True)
    assert tree(tmp_path / "model") == tree(mnt / "model") == files


def test_latest_moves_from_one_directory_to_the_next(fs, top, mnt):
    for step in ("1", "2"):
        fs.pipe(f"{top}/{step}/state", step.encode())
        fs.symlink(step, f"{top}/next")
        fs.mv(f"{top}/next", f"{top}/latest")
        assert fs.read_text(f"{top}/latest/state") == (mnt / "latest/state").read_text() == fs.readlink(f"{top}/latest") == step

    assert fs.isdir(f"{top}/latest") and fs.islink(f"{top}/latest")
    assert fs.find(f"{top}/latest") == [f"{top}/latest/state"]
    assert os.listdir(mnt / "1") == ["state"]


def test_an_absolute_link_begins_at_the_root_of_the_cluster(fs, top):
    fs.pipe(f"{top}/file", b"data")
    for number, target in enumerate([f"{top}/file", f"dfs://{top}/file", f"dfs:/{top}/file"]):
        fs.symlink(target, f"{top}/{number}")
        assert fs.cat(f"{top}/{number}") == b"data", target


def test_writes_go_through_a_link(fs, top, mnt, tmp_path):
    (tmp_path / "local").write_text("put")
    (mnt / "link").symlink_to("target")

    writes = {
        "opened": lambda: fs.write_text(f"{top}/link", "opened"),
        "piped": lambda: fs.pipe(f"{top}/link", b"piped"),
        "put": lambda: fs.put_file(tmp_path / "local", f"{top}/link"),
    }
    for text, write in writes.items():
        write()
        assert ((mnt / "link").is_symlink(), (mnt / "target").read_text()) == (True, text)


def test_cycles_and_dangling_links_end_a_search(fs, top, mnt):
    fs.pipe(f"{top}/a/file", b"data")
    fs.mkdir(f"{top}/b")
    for link, target in {"a/up": "..", "a/to-b": "../b", "b/to-a": "../a", "loop": "loop", "dangling": "absent"}.items():
        (mnt / link).symlink_to(target)

    found = ["a/file", "a/to-b/to-a", "a/up", "b/to-a/file", "b/to-a/to-b", "b/to-a/up", "dangling", "loop"]
    assert fs.find(top) == [f"{top}/{name}" for name in found]
    for name, number in (("loop", errno.ELOOP), ("dangling", errno.ENOENT)):
        assert (fs.exists(f"{top}/{name}"), fs.lexists(f"{top}/{name}")) == (False, True)
        assert fs.cat_ranges([f"{top}/{name}"], None, None)[0].errno == number


REMOVALS = {
    "link": lambda fs, links: fs.rm([f"{links}/directory", f"{links}/file"]),
    "recursive": lambda fs, links: fs.rm([f"{links}/directory", f"{links}/file"], recursive=True),
    "slash": lambda fs, links: fs.rm(f"{links}/directory/", recursive=True),
    "parent": lambda fs, links: fs.rm(links, recursive=True),
    "pattern": lambda fs, links: fs.rm(f"{links}/*", recursive=True),
    "deep_pattern": lambda fs, links: fs.rm(f"{links}/**/*e"),
    "move": lambda fs, links: fs.mv(f"{links}/directory", f"{links}/moved", recursive=True),
    "move_pattern": lambda fs, links: fs.mv(f"{links}/**/*e", f"{links}-moved/"),
    "move_over": lambda fs, links: fs.mv(f"{links}/file", f"{links}/directory"),
}


@pytest.mark.parametrize("removal", REMOVALS)
def test_rm_and_mv_never_act_on_the_target_of_a_link(fs, top, mnt, removal):
    fs.pipe(f"{top}/kept/one", b"data")
    fs.symlink("../kept", f"{top}/links/directory")
    fs.symlink("../kept/one", f"{top}/links/file")

    REMOVALS[removal](fs, f"{top}/links")
    assert tree(mnt / "kept") == {"one": b"data"}
    assert not ((mnt / "links/directory").is_symlink() and (mnt / "links/file").is_symlink())


def test_a_copy_shares_its_chunks_and_stays_private(cluster, fs, top, mnt):
    def chunks(path):
        return {piece["chunk"] for piece in cluster.slices(path)}

    data = random.Random(1).randbytes(3 * MIB)
    fs.pipe(f"{top}/private/file", data)
    fs.chmod(f"{top}/private/file", 0o600)
    fs.chmod(f"{top}/private", 0o700)

    fs.copy(f"{top}/private", f"{top}/copy", recursive=True)
    assert (permissions(mnt / "copy"), permissions(mnt / "copy/file")) == (0o700, 0o600)
    assert chunks(f"{top}/copy/file") == chunks(f"{top}/private/file") != set()

    with fs.open(f"{top}/private/file", "r+b") as original:
        original.write(b"changed")
    fs.copy(f"{top}/copy/file", f"{top}/copy/file")
    assert (mnt / "copy/file").read_bytes() == data


def test_put_and_get_move_a_tree_and_keep_it_private(fs, top, mnt, tmp_path):
    files = {"empty": b"", "sub/large": random.Random(1).randbytes(5 * MIB)}
    (tmp_path / "source/sub").mkdir(0o700, parents=True)
    for name, data in files.items():
        (tmp_path / "source" / name).write_bytes(data)
    (tmp_path / "source/sub/large").chmod(0o600)

    fs.put(str(tmp_path / "source"), f"{top}/tree", recursive=True)
    fs.get(f"{top}/tree", str(tmp_path / "back"), recursive=True)
    for copy in (mnt / "tree", tmp_path / "back"):
        assert (tree(copy), permissions(copy / "sub"), permissions(copy / "sub/large")) == (files, 0o700, 0o600)

    with pytest.raises(FileExistsError):
        fs.put_file(tmp_path / "source/empty", f"{top}/tree/sub/large", mode="create")
    assert tree(mnt / "tree") == files


def test_a_transfer_onto_the_same_file_through_a_mount_is_refused(fs, top, mnt):
    fs.pipe(f"{top}/file", b"data")
    for transfer in (lambda: fs.put(str(mnt / "file"), f"{top}/file"), lambda: fs.get(f"{top}/file", str(mnt / "file"))):
        with pytest.raises(OSError) as raised:
            transfer()
        assert (raised.value.errno, tree(mnt)) == (errno.EINVAL, {"file": b"data"})

    fs.put(str(mnt / "file"), f"{top}/put")
    fs.get(f"{top}/file", str(mnt / "got"))
    assert tree(mnt) == dict.fromkeys(["file", "put", "got"], b"data")


def test_a_snapshot_keeps_a_directory_as_it_was(fs, top, mnt):
    fs.pipe(f"{top}/file", b"old")
    fs.symlink("file", f"{top}/link")
    before = fs.create_snapshot(top, "before")
    fs.pipe(f"{top}/file", b"new")
    after = fs.create_snapshot(top, "after")

    assert [(snapshot.name, snapshot.path) for snapshot in fs.snapshots(top)] == [("before", before), ("after", after)]
    assert fs.cat(f"{before}/*") == {f"{before}/file": b"old", f"{before}/link": b"old"}
    assert (mnt / ".snapshots/before/file").read_bytes() == b"old"

    for refused, number in ((lambda: fs.pipe(f"{before}/file", b""), errno.EROFS), (lambda: fs.rm(top, recursive=True), errno.ENOTEMPTY)):
        with pytest.raises(OSError) as raised:
            refused()
        assert raised.value.errno == number
    assert fs.cat(f"{top}/file") == b"new"

    fs.copy(f"{before}/file", f"{top}/file")
    fs.delete_snapshot(top, "before")
    assert (fs.exists(before), fs.cat(f"{top}/file")) == (False, b"old")


def test_a_watch_shows_the_changes_of_a_mount_and_resumes(fs, top, mnt):
    def until(name, watch):
        changes = iter(lambda: watch.poll(PATIENCE), None)
        return list(takewhile(lambda change: change.path != f"{top}/{name}", changes))

    watch = fs.watch(top)
    fs.mkdir(f"{top}/start")
    until("start", watch)
    assert watch.poll(0.01) is None

    for step in ((mnt / "a").mkdir, lambda: (mnt / "a").rename(mnt / "b"), (mnt / "b").rmdir, (mnt / "end").mkdir):
        step()
        sync(mnt)

    changes = until("end", watch)
    expected = [("create", f"{top}/a", None), ("rename", f"{top}/a", f"{top}/b"), ("remove", f"{top}/b", None)]
    assert [(change.op, change.path, change.new_path) for change in changes if change.is_dir] == expected
    assert until("end", fs.watch(top, changes[0].position)) == changes[1:]


# The method, the path below a directory with `file` and `full/file`, and the errno.
ERRORS = [
    *[(method, "absent", errno.ENOENT) for method in ("info", "ls", "cat", "open", "rm", "rmdir", "readlink", "watch", "snapshots")],
    *[(method, "file/below", errno.ENOTDIR) for method in ("info", "cat", "open", "touch", "mkdir")],
    *[(method, "full", errno.EISDIR) for method in ("cat", "open", "touch", "rm", "rm_file")],
    *[(method, "full", errno.EEXIST) for method in ("mkdir", "makedirs")],
    ("rmdir", "file", errno.ENOTDIR),
    ("rmdir", "full", errno.ENOTEMPTY),
    ("readlink", "file", errno.EINVAL),
    ("touch", "n" * 256, errno.ENAMETOOLONG),
    ("touch", "a\0b", errno.EINVAL),
]


def test_errors_have_their_errno_and_their_path(fs, top, mnt):
    fs.pipe({f"{top}/file": b"", f"{top}/full/file": b""})
    for method, name, number in ERRORS:
        with pytest.raises(OSError) as raised:
            getattr(fs, method)(f"{top}/{name}")

        error = raised.value
        assert (type(error), error.errno, error.filename) == (type(OSError(number, "")), number, f"{top}/{name}"), method
    assert tree(mnt) == {"file": b"", "full/file": b""}


def test_options_are_checked_and_obeyed(top):
    with pytest.raises(TypeError, match="unknown option 'master'"):
        fsspec.filesystem("dfs", master="localhost")
    with pytest.raises(OSError, match="absent.credential"):
        fsspec.filesystem("dfs", credential="/absent.credential").ls(top)
    with pytest.raises(FileNotFoundError):
        fsspec.filesystem("dfs", auto_mkdir=False).pipe(f"{top}/absent/file", b"")


def test_a_name_that_exists_is_no_pattern(fs, top, mnt, tmp_path):
    for directory in (mnt, tmp_path):
        for name in ("a[1]", "a1"):
            (directory / name).mkdir()
            (directory / name / "file").write_text(name)
            (directory / f"{name}.txt").write_text(name)

    file = f"{top}/a[1].txt"
    assert fs.cat(file) == fs.get_mapper(top)["a[1].txt"] == b"a[1]"
    assert fs.cat([file, f"{top}/a[0-9].txt"]) == {file: b"a[1]", f"{top}/a1.txt": b"a1"}

    for call, source, target, local in [(fs.copy, top, top, mnt), (fs.get, top, tmp_path, tmp_path), (fs.put, tmp_path, top, mnt)]:
        name = call.__name__
        call(f"{source}/a[1].txt", f"{target}/{name}.txt")
        call(f"{source}/a[1]", f"{target}/{name}", recursive=True)
        assert (local / f"{name}.txt").read_text() == (local / name / "file").read_text() == "a[1]"

        with pytest.raises(FileExistsError, match="same name"):
            call([f"{source}/a[1]/file", f"{source}/a1/file"], f"{target}/both/")
        assert not (local / "both").exists()


def test_put_keeps_a_link_to_a_directory(fs, top, mnt, tmp_path):
    (tmp_path / "tree/lib").mkdir(parents=True)
    (tmp_path / "tree/lib/file").write_text("data")
    (tmp_path / "tree/lib64").symlink_to("lib")
    (tmp_path / "latest").symlink_to("tree")

    for _ in range(2):
        fs.put(f"{tmp_path}/latest/", f"{top}/copy", recursive=True)
        assert (mnt / "copy/lib64/file").read_text() == "data"
        assert [(mnt / name).is_symlink() for name in ("copy", "copy/lib64")] == [False, True]


def test_du_counts_a_link_that_leads_nowhere(fs, top):
    fs.pipe(f"{top}/file", b"data")
    fs.symlink("nowhere", f"{top}/link")
    assert fs.du(top, total=False) == {f"{top}/file": 4, f"{top}/link": 7}
    assert fs.du(f"{top}/file") == 4
    assert top in fs.du(top, total=False, withdirs=True)


@pytest.mark.parametrize(("option", "value"), [("timeout", 0), ("timeout", -1), ("timeout", "5"), ("masters", 5)])
def test_a_wrong_option_is_named(top, option, value):
    assert fsspec.filesystem("dfs", timeout=59.5).isdir(top)
    with pytest.raises((TypeError, ValueError), match=f"^{option} must be"):
        fsspec.filesystem("dfs", **{option: value})


def test_a_refused_upload_names_its_target(cluster, fs, top, tmp_path):
    (tmp_path / "local").write_bytes(bytes(4096))
    cluster.dfs("quota", "set", top, "--bytes", "1KiB")
    with pytest.raises(OSError, match="quota") as refusal:
        fs.put(str(tmp_path / "local"), f"{top}/target")
    assert refusal.value.filename == f"{top}/target"


def test_get_writes_nothing_outside_its_target(fs, top, tmp_path):
    fs.mkdir(f"{top}/directory")
    with pytest.raises(ValueError, match="outside"):
        fs.get([f"{top}/directory/.."], f"{tmp_path}/target/")
