"""`put` and `get` leave the same tree as rsync does with the same flags."""

import os
import random
import shutil
from collections import Counter

import pytest

from harness import manifest
from harness.basics import run, size

from .transfers import describe, names_in, write

pytestmark = pytest.mark.needs("rsync", "setfacl")

# As rsync without its own --update.
UPDATE = ("--update", "--replace-newer")
PATTERNS = (
    *("a", "/a", "b/", "*.o", "/*.o", "a/b", "/a/b/", "a/*", "a/**", "a/***", "**/b", "/**/b", "a/**/c.o"),
    *("a**o", "*/b", "*/", "?", "[!a]", "[a-b]/c.?", "[[:alpha:]].o", "c\\.*", "c\\.o", "**", "/", ""),
)


@pytest.fixture
def reference(transfer):
    """The target of rsync."""
    path = transfer.local.with_suffix(".rsync")
    path.mkdir()
    return path


def test_sources_go_where_rsync_puts_them_however_often(transfer, reference):
    write(transfer.source, "dir/file", "dir/sub/deep", "other/file", "other/more")
    (transfer.source / "link").symlink_to("dir")
    cases = [["dir"], ["dir/"], ["dir/."], ["dir/file"], ["link"], ["link/"], ["dir/", "other/"]]
    cases += [["dir/sub", "other/more"], ["other/file", "dir/file"]]
    for number, sources in enumerate(cases):
        for target in (f"{number}", f"{number}-slash/", f"{number}"):
            run("rsync", "-a", *(f"{transfer.source}/{name}" for name in sources), f"{reference}/{target}")
            transfer("-a", *UPDATE, sources=sources, target=target)

    expected = {name: {"data": entry.get("data")} for name, entry in describe(reference).items()}
    manifest.compare(expected, describe(transfer.target))


def test_patterns_exclude_what_rsync_excludes(transfer, reference):
    write(transfer.source, "c.o", "b", "a/c.o", "a/b/c.o", "a/b/a", "x/a/b", "x/a/y/c.o", "xa/b/.o")
    for number, pattern in enumerate(PATTERNS):
        for source in size(("", "a"), ("",)):
            name = f"{number}{source}"
            run("rsync", "-r", f"--exclude={pattern}", f"{transfer.source}/{source}", f"{reference}/{name}/")
            transfer("-r", f"--exclude={pattern}", sources=[source], target=name)
            assert names_in(transfer.target / name) == names_in(reference / name), (pattern, source)


def change_at_random(top, chance):
    paths = [top / name for name in names_in(top) if not (top / name).is_symlink()]
    directories = [top, *(path for path in paths if path.is_dir())]
    files = [path for path in paths if path.is_file()]
    file = chance.choice(files) if files else None
    action = chance.choice(["name"] * 6 + ["write", "split", "mode", "owner", "xattr", "acl"])

    if action == "name" or not file:
        replace_name(chance.choice(directories) / chance.choice(["a", "b", "c.o", "d", "e"]), file, chance)
    elif action == "write":
        write(top, file, data=chance.randbytes(8))
    elif action == "split":
        run("cp", "-a", file, top / "split")
        (top / "split").rename(file)
    elif action == "mode":
        chance.choice(paths).chmod(chance.randrange(0o10000))
    elif action == "owner":
        os.chown(chance.choice(paths), chance.randrange(3), chance.randrange(3))
    elif action == "xattr":
        os.setxattr(file, "user.note", chance.randbytes(4))
    else:
        run("setfacl", *chance.choice([["-b"], ["-m", "u:7:rw,d:g:8:r"]]), chance.choice(directories))


def replace_name(path, file, chance):
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    path.unlink(missing_ok=True)

    kind = chance.choice(["dir", "file", "link"] * 3 + ["symlink", "fifo", "none"])
    if kind == "dir":
        path.mkdir()
    elif kind == "file":
        write(path.parent, path.name, data=chance.randbytes(8))
    elif kind == "link" and file and file.exists():
        os.link(file, path)
    elif kind == "symlink":
        path.symlink_to(chance.choice(["a", "b", "nowhere"]))
    elif kind == "fifo":
        os.mkfifo(path)


@pytest.mark.parametrize("seed", range(size(8, 1)))
def test_random_histories(transfer, reference, seed):
    chance = random.Random(seed)
    for _ in range(size(6, 3)):
        for _ in range(25):
            change_at_random(transfer.source, chance)
        pattern = chance.choice(["none", "*.o", "/a", "a/b", "d/**", "**/e/?"])
        flags = ["-a", f"--exclude={pattern}", *chance.choice([[], ["--delete"], ["--delete"]])]

        # With -H or -A, rsync fails on some changes of type. Links and xattrs are compared below.
        theirs = run("rsync", "-I", "--numeric-ids", *flags, f"{transfer.source}/", reference, check=False)
        ours = transfer.attempt(*UPDATE, *flags)
        assert (ours.returncode, theirs.returncode) in [(0, 0), (1, 23)], ours.stderr + theirs.stderr
        keys = ("mode", "uid", "gid", "target", "data")
        entries = describe(reference).items()
        expected = {name: {key: entry.get(key) for key in keys} for name, entry in entries}
        manifest.compare(expected, describe(transfer.target))

        for _ in range(10):
            change_at_random(transfer.source, chance)
        planned = Counter(action for action, _ in transfer.preview("-a", *UPDATE, "--delete"))
        totals = transfer("-a", *UPDATE, "--delete")
        assert totals["deleted"] == planned["delete"]
        transfer.assert_equal()
        assert transfer.preview("-a", *UPDATE, "--delete") == []

        shutil.rmtree(reference)
        run("cp", "-a", transfer.source, reference)
