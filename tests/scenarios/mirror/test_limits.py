"""Sources that reach a limit of the file system, which the target would pass."""

import os

from .pair import MIB, noise, tree

DEPTH_MAX = 1024
# The levels of directories that fit below the target.
ROOM = 2


def nest(cluster, path, levels):
    deepest = path + "/d" * levels
    cluster.dfs("mkdir", "-p", deepest)
    return deepest


def deep_target(pair):
    """Returns the target's path in its cluster and in the mount."""
    target = nest(pair.target, pair.path, DEPTH_MAX - ROOM - 2) + "/copy"
    pair.arguments[1] = target
    return target, pair.copy.parent / target.lstrip("/")


def test_a_renamed_directory_does_not_make_the_target_seem_deeper(pair):
    """It waits in the staging directory, one level further down than it ends up."""
    _, copy = deep_target(pair)

    # The entries of an older directory come first in the change list.
    top = pair.original / "top"
    (pair.original / "older").mkdir()
    top.mkdir()
    (pair.original / "older").rename(top / "older")
    pair.arguments[0] += "/top"
    pair.passes()

    (top / "older").rename(top / "renamed")
    (top / "renamed/below").mkdir()
    (top / "renamed/below/file").write_text("file")
    pair.passes()
    assert tree(copy) == tree(top)


def test_a_tree_that_is_too_deep_stops_nothing_else(pair):
    target, copy = deep_target(pair)
    top = pair.original

    def partial_pass(*expected):
        pair.passes(status=1)
        listed = pair.target.dfs("mirror", "status", target).stdout
        assert all(f"{path}/" in listed for path in expected), listed
        assert "--resync" in listed
        found = {str(path.relative_to(copy)) for path in copy.rglob("*")}
        fitting = {path for path in top.rglob("*") if len(path.relative_to(top).parts) + path.is_dir() <= ROOM + 1}
        assert {name for name in found if ".dfs-mirror" not in name} == {str(p.relative_to(top)) for p in fitting}
        assert all((copy / p.relative_to(top)).read_text() == p.read_text() for p in fitting if p.is_file())

    (top / "a/b/c/d").mkdir(parents=True)
    (top / "z").mkdir()
    for name in ("a/b/c/d/deep", "a/b/c/linked", "z/linked", "a/b/file"):
        (top / name).write_text(name)
    os.link(top / "a/b/c/linked", top / "z/up")
    os.link(top / "z/linked", top / "a/b/c/down")
    partial_pass("a/b/c")

    (top / "report").write_text("report")
    (top / "a/b/c/d/deep").write_text("changed")
    (top / "a/b/c/e").mkdir()
    partial_pass("a/b/c")

    for name in ("z/up", "z/linked"):
        (top / name).write_text("changed")
    partial_pass("a/b/c")

    for old, new, missing in [("a", "renamed", "renamed/b/c"), ("renamed/b", "b", "b/c/d"), ("b", "z/b", "z/b/c")]:
        (top / old).rename(top / new)
        partial_pass(missing)

    (top / "z/b/c").rename(top / "c")
    pair.passes()
    assert tree(copy) == tree(top)


def test_a_file_never_has_more_names_than_its_source(pair):
    """A quota counts each name, and so stands in for the limit of 65,000."""
    pair.mirror()
    pair.target.dfs("quota", "set", pair.path, "--bytes", "2560KiB")
    (pair.original / "one").write_bytes(noise(MIB))
    os.link(pair.original / "one", pair.original / "two")

    pair.mirror()
