"""Promotion, mirroring back, unreadable files, and a source that has gone back in time."""

import errno
import os

import pytest

from harness import manifest
from harness.basics import PATIENCE, wait_for
from harness.samples import files_below

from .pair import MIB, Pair, noise, overwrite, start_sites, tree


def kept_files(pair):
    [name] = [name for name in pair.snapshots(pair.target) if name.endswith("-kept")]
    return pair.copy / ".snapshots" / name


def replace_stored(site, old, new):
    """Changes bytes in every replica."""
    changed = 0
    for path in (path for name in site.chunkds for path in files_below(site.data(name))):
        offset = path.read_bytes().find(old)
        if offset >= 0:
            overwrite(path, offset, new)
            changed += 1
    assert changed >= len(site.chunkds)


def test_a_promotion_undoes_an_unfinished_pass_and_mirroring_back_sends_the_differences(pair):
    (pair.original / "dir").mkdir()
    (pair.original / "dir/stays").write_bytes(noise(2 * MIB))
    (pair.original / "removed").write_bytes(noise(2 * MIB))
    snapshot = pair.mirror()["snapshot"]
    expected = tree(pair.original)

    (pair.original / "removed").unlink()
    (pair.original / "dir").rename(pair.original / "moved")
    (pair.original / "unsent").write_bytes(noise(16 * MIB))
    pair.start_slow_pass()
    assert pair.promote()["snapshot"] == snapshot
    assert pair.target.processes.pop(pair.name).wait(PATIENCE) == 0
    manifest.compare(expected, tree(pair.copy))
    pair.refused("the target was promoted")

    overwrite(pair.copy / "removed", 10, b"new")
    back = pair.reversed()
    with open(pair.original / "buffered", "wb", buffering=0) as file:
        file.write(b"acknowledged")
        assert back.mirror()["data_bytes"] == 3
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EROFS):
            file.write(b"too late")
    assert sorted(os.listdir(kept_files(back))) == ["buffered", "moved", "unsent"]
    assert (kept_files(back) / "buffered").read_bytes() == b"acknowledged"
    assert snapshot not in back.snapshots(back.target)

    back.promote()
    back.refused("the target was promoted")
    assert pair.mirror()["data_bytes"] == 0


def test_a_mirror_that_wakes_after_the_promotion_changes_nothing(pair):
    (pair.original / "file").write_text("old")
    pair.mirror()
    (pair.original / "file").write_bytes(noise(MIB))
    pair.start("--bwlimit", "128KiB")
    wait_for("the pass has begun", lambda: pair.status()["pass_in_progress"])

    pair.promote()
    (pair.copy / "file").write_text("written after the promotion")
    assert pair.target.processes.pop(pair.name).wait(PATIENCE) == 0
    assert (pair.copy / "file").read_bytes() == b"written after the promotion"


def test_an_unfinished_first_pass_back_does_not_replace_the_newer_site(pair):
    pair.mirror()
    pair.promote()
    (pair.copy / "newer").write_bytes(noise(16 * MIB))
    back = pair.reversed()
    back.start_slow_pass()
    back.stop()

    back.target.refused(1, "lacks all changes since the failover", "mirror", "promote", back.path)
    back.promote("--complete")
    assert os.listdir(pair.original) == []
    pair.refused("the target was promoted")
    back.refused("the target was promoted")
    back.mirror("--resync")


def test_resync_returns_a_promoted_target_to_its_mirror(pair):
    (pair.original / "file").write_bytes(noise(MIB))
    pair.mirror()
    pair.promote()
    (pair.copy / "file").write_text("trial")

    assert pair.mirror("--resync")["data_bytes"] == 0
    assert (kept_files(pair) / "file").read_text() == "trial"


def test_a_pass_whose_snapshot_is_deleted_is_undone(pair):
    pair.mirror()
    (pair.original / "large").write_bytes(noise(16 * MIB))
    pair.start_slow_pass()
    pair.stop()

    pair.source.dfs("snapshot", "rm", pair.path, pair.snapshots(pair.source)[-1])
    (pair.original / "large").unlink()
    pair.mirror()


@pytest.fixture
def own_pair(sandbox):
    sites = start_sites(sandbox)
    return Pair(sites.source, sites.target, sites.credential, "data")


def test_unreadable_files_make_a_partial_pass(own_pair):
    pair = own_pair
    (pair.original / "dir").mkdir()
    pair.mirror()

    data = noise(MIB)
    pair.source.dfs("put", "-", "/data/dir/bad", input=data, text=False)
    os.link(pair.original / "dir/bad", pair.original / "link")
    (pair.original / "good").write_text("good")
    mark = data[-50:-20]
    replace_stored(pair.source, mark, mark[::-1])

    for name in ("link", "renamed"):
        (pair.original / "link").rename(pair.original / name)
        [partial] = pair.passes(status=1)
        assert partial["snapshot"].endswith("-partial") and partial["missing_files"] == 1
        [listing] = (pair.copy / ".snapshots" / partial["snapshot"]).glob(".dfs-mirror-*")
        assert listing.read_text().startswith(f"{name}\t")
        assert {path.name for path in pair.copy.rglob("*")} == {listing.name, "dir", "good"}

    assert [file["path"] for file in pair.target.json("mirror", "status", "/data")["missing"]] == ["renamed"]
    assert [found["path"] for found in pair.verify()["differences"]] == ["dir/bad", "renamed"]
    pair.target.wait_shown("lacks 1 file")
    pair.target.refused(1, "old: choose --partial or --complete", "mirror", "promote", "/data")

    data = noise(MIB)
    (pair.original / "renamed").write_bytes(data)
    complete = pair.mirror()["snapshot"]
    expected = tree(pair.original)

    pair.source.dfs("append", "-", "/data/good", input=mark, text=False)
    replace_stored(pair.source, mark, mark[::-1])
    pair.passes(status=1)
    assert pair.promote("--complete")["snapshot"] == complete
    manifest.compare(expected, tree(pair.copy))

    replace_stored(pair.target, data[:30], bytes(30))
    assert pair.verify()["differences"] == [{"path": "renamed", "finding": "it is unreadable at the target"}]


def test_a_source_that_was_restored_from_an_older_backup_is_refused(own_pair):
    pair = own_pair
    source = pair.source
    (pair.original / "old").write_bytes(noise(MIB))
    pair.mirror()
    backup = source.home / "backup"
    source.run("dfs-master", "--config", source.config("master-1"), "backup", backup)
    (pair.original / "newer").write_text("only the target has this")
    pair.mirror()

    source.stop("mount")
    source.kill(*source.masters)
    source.wipe("master-1")
    source.run("dfs-master", "--config", source.config("master-1"), "restore", backup)
    source.start("master-1")
    source.wait_ready()
    source.mount()

    pair.refused("it was restored from an older backup", "--every", "1s")
    assert "older backup" in pair.status()["error"] and (pair.copy / "newer").exists()
    assert pair.mirror("--resync")["received_bytes"] < MIB // 8
    assert (kept_files(pair) / "newer").exists()

    # Its new inodes have numbers from another block.
    (pair.original / "new").mkdir()
    (pair.original / "old").rename(pair.original / "new/moved")
    pair.mirror()
    pair.promote()
    (pair.copy / "new/moved").rename(pair.copy / "new/again")
    assert pair.reversed().mirror()["data_bytes"] == 0
