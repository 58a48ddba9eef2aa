"""The writes that a source has accepted after its last pass, once it is mirrored back to."""

import os

from .pair import overwrite


def stranded(pair):
    return pair.source.json("mirror", "stranded", pair.path)


def test_each_stranded_write_is_listed_with_a_path_that_has_it(pair):
    top = pair.original
    for name in ("read", "overwritten", "replaced", "removed", "old-name", "closed", "changed-at-both"):
        (top / name).write_text("common")
    pair.mirror()
    pair.source.refused(1, "not a mirror's target", "mirror", "stranded", pair.path)

    (top / "read").read_text()
    times = (top / "overwritten").stat()
    overwrite(top / "overwritten", 0, b"strand")
    os.utime(top / "overwritten", ns=(times.st_atime_ns, times.st_mtime_ns))
    (top / "dir").mkdir()
    for name in ("dir/new\nline", "temporary", "changed-at-both"):
        (top / name).write_text("strand")
    (top / "temporary").rename(top / "replaced")
    (top / "removed").unlink()
    (top / "old-name").rename(top / "new-name")
    (top / "closed").chmod(0o600)

    pair.promote()
    for name in ("changed-at-both", "read", "only-at-the-copy"):
        (pair.copy / name).write_text("newer")
    back = pair.reversed()
    assert f"dfs mirror stranded {pair.path}" in back.target.dfs("mirror", "run", *back.arguments).stderr

    # The list outlasts the retention of passes, the promotion, and the next reversal.
    back.passes("--keep", 1, "--keep-hourly", 0, "--keep-daily", 0)
    back.promote()
    pair.mirror()
    found = stranded(pair)
    assert [snapshot["compared_with"] for snapshot in found["snapshots"]] == ["common_pass"]
    writes = {write["path"]: write for write in found["writes"]}
    assert {path: write["change"] for path, write in writes.items()} == {
        "changed-at-both": "modified",
        "closed": "modified",
        "dir": "added",
        "dir/new\nline": "added",
        "new-name": "renamed",
        "overwritten": "modified",
        "removed": "removed",
        "replaced": "modified",
    }
    for path in ("changed-at-both", "dir/new\nline", "overwritten", "replaced"):
        assert pair.source.dfs("cat", writes[path]["read_at"]).stdout == "strand"
    assert (writes["new-name"]["from"], writes["removed"]["read_at"]) == ("old-name", None)
    assert pair.source.dfs("mirror", "stranded", pair.path).stdout.count("\n") == 1 + len(writes)
    assert pair.target.dfs("mirror", "stranded", pair.path).stdout == "no files are stranded\n"

    [kept] = [name for name in pair.snapshots(pair.target) if name.endswith("-kept")]
    pair.target.dfs("snapshot", "rm", pair.path, kept)
    pair.passes()
    assert not any(name.endswith("-common") for name in pair.snapshots(pair.target))


def test_without_a_common_pass_the_list_errs_towards_too_much(pair):
    for name in ("same", "changed-at-the-copy"):
        (pair.original / name).write_text("common")
    snapshot = pair.mirror()["snapshot"]
    (pair.original / "new").write_text("strand")
    pair.source.dfs("snapshot", "rm", pair.path, snapshot)

    pair.promote()
    for name in ("changed-at-the-copy", "only-at-the-copy"):
        (pair.copy / name).write_text("newer")
    pair.reversed().mirror()

    found = stranded(pair)
    assert [snapshot["compared_with"] for snapshot in found["snapshots"]] == ["later_pass"]
    assert [write["path"] for write in found["writes"]] == ["changed-at-the-copy", "new"]
    assert "no pass in common" in pair.source.dfs("mirror", "stranded", pair.path).stderr


def test_the_removal_of_every_file_is_listed_too(pair):
    (pair.original / "file").write_text("common")
    pair.mirror()
    (pair.original / "file").unlink()

    pair.promote()
    pair.reversed().mirror()
    assert [(write["path"], write["change"]) for write in stranded(pair)["writes"]] == [("file", "removed")]
    assert "dfs mirror stranded" in pair.source.dfs("mirror", "promote", pair.path).stderr
