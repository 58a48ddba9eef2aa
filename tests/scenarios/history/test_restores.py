"""A restore destroys nothing unasked, opens nothing, and says so if it is incomplete."""

import os
import shutil

import pytest

from harness.basics import MIB, UNPRIVILEGED, run
from harness.calls import write_synced
from harness.loopback import Cluster

pytestmark = pytest.mark.needs("setfacl", "chattr")

CLOSINGS = ["chmod 700 {}", "chgrp 7 {}", "setfacl -m u:1000:0 {}"]


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    programs = module_sandbox.public_programs()
    cluster = Cluster(module_sandbox, chunkds=1, settings={"replicas": 1}, programs=programs).up()
    cluster.mount()
    yield cluster
    cluster.dfs("fsck")


@pytest.fixture
def top(cluster):
    """A new directory in the mount."""
    top = cluster.place("mount") / os.urandom(4).hex()
    top.mkdir()
    return top


def shell(top, command):
    return run("sh", "-ec", command, cwd=top).stdout


def others_read(path):
    return run("cat", path, check=False, **UNPRIVILEGED).returncode == 0


@pytest.mark.parametrize("options", [[], ["--keep-new"]])
@pytest.mark.parametrize("closing", CLOSINGS)
def test_what_was_closed_since_a_snapshot_stays_closed(cluster, top, closing, options):
    shell(top, "mkdir dir; for name in dir/old same changed; do echo old >$name; done")
    shell(top, "chgrp 1000 *; chmod 750 *")
    cluster.dfs("snapshot", "create", f"/{top.name}", "before")
    shell(top, f"rm dir/old; {closing.format('*')}; echo new >dir/new; echo new >changed")

    restore = ["snapshot", "restore", f"/{top.name}", "before", *options]
    assert "stay closed (3)" in cluster.dfs(*restore).stderr
    assert [(top / name).read_text() for name in ("dir/old", "changed")] == ["old\n"] * 2
    assert not [name for name in ("dir/old", "dir/new", "same", "changed") if others_read(top / name)]
    assert cluster.json(*restore)["restored"] == 0

    assert not cluster.dfs(*restore, "--reopen").stderr
    assert all(others_read(top / name) for name in ("dir/old", "same", "changed"))


def mode_of(path):
    return path.stat().st_mode & 0o777


@pytest.mark.parametrize("handover", ["chgrp 1000", "chown 1000", "setfacl -m g::0,u:1000:rx"])
def test_a_snapshot_gives_old_content_to_no_user_who_came_later(cluster, top, handover):
    shell(top, "mkdir dir; echo secret | tee file dir/deleted; chown 7:7 *; chmod 750 *")
    cluster.dfs("snapshot", "create", f"/{top.name}", "before")
    shell(top, f"echo public >file; rm dir/deleted; {handover} *")
    assert others_read(top / "file")

    done = cluster.dfs("snapshot", "restore", f"/{top.name}", "before", check=False)
    assert (top / "file").read_text() == "secret\n"
    assert not [name for name in ("file", "dir/deleted") if others_read(top / name)]
    if handover == "chown 1000":
        assert done.returncode == 1
        assert "its present owner could not read it" in done.stderr
    else:
        assert done.returncode == 0
        assert (top / "dir/deleted").exists()


@pytest.mark.parametrize("options", [[], ["--keep-new"], ["--force"]])
@pytest.mark.parametrize("then", ["true", "mkdir dir; touch file"])
def test_what_was_closed_and_renamed_stays_closed(cluster, top, then, options):
    if "--force" in options:
        cluster.dfs("set", "--trash", "off", f"/{top.name}")
    shell(top, "mkdir dir; echo old | tee file dir/old")
    cluster.dfs("snapshot", "create", f"/{top.name}", "before")
    shell(top, f"chmod go= *; mv dir private; mv file secret; {then}")

    restore = ["snapshot", "restore", f"/{top.name}", "before", *options]
    assert "stay closed (2)" in cluster.dfs(*restore).stderr
    assert [mode_of(top / name) for name in ("dir", "file", "dir/old")] == [0o700, 0o600, 0o644]


@pytest.mark.parametrize("options", [[], ["--keep-new"], ["--force"]])
@pytest.mark.parametrize("private", ["work/private", "private"])
def test_what_has_moved_into_a_private_directory_stays_closed(cluster, top, private, options):
    if "--force" in options:
        cluster.dfs("set", "--trash", "off", f"/{top.name}")
    shell(top, "mkdir -p work/dir; cd work; echo old | tee file public dir/old")
    cluster.dfs("snapshot", "create", f"/{top.name}/work", "before")
    shell(top, f"mkdir -p {private}/sub; mv work/file work/dir {private}/sub; mv work/public .")
    shell(top, f"chmod 700 {private}")

    restore = ["snapshot", "restore", f"/{top.name}/work", "before", *options]
    assert "stay closed (2)" in cluster.dfs(*restore).stderr
    modes = [mode_of(top / "work" / name) for name in ("dir", "file", "dir/old", "public")]
    assert modes == [0o700, 0o600, 0o644, 0o644]
    assert cluster.json(*restore)["restored"] == 0

    cluster.dfs(*restore, "--reopen")
    assert others_read(top / "work/file")


def test_a_move_between_private_directories_changes_no_mode(cluster, top):
    shell(top, "mkdir -m 700 first second; echo old >first/file")
    cluster.dfs("snapshot", "create", f"/{top.name}/first", "before")
    shell(top, "mv first/file second")

    assert not cluster.dfs("snapshot", "restore", f"/{top.name}/first", "before").stderr
    assert mode_of(top / "first/file") == 0o644


@pytest.mark.parametrize("removal", ["rm -r project", "mv project renamed"])
def test_a_removed_directory_gets_its_settings_back_from_a_snapshot(cluster, top, removal):
    def settings():
        return cluster.json("quota", "ls", f"/{top.name}")

    project = f"/{top.name}/project"
    shell(top, "mkdir project; echo old >project/file")
    cluster.dfs("set", "--trash", "off", f"/{top.name}")
    cluster.dfs("quota", "set", project, "--bytes", "1GiB", "--history", "3GiB")
    cluster.dfs("quota", "set", project, "--user", 7, "--files", 9)
    for name in ("before", "later"):
        cluster.dfs("snapshot", "create", f"/{top.name}", name)
    before = settings()
    shell(top, f"{removal}; sync .")
    cluster.dfs("snapshot", "rm", f"/{top.name}", "later")

    for _ in range(2):
        cluster.dfs("snapshot", "restore", f"/{top.name}", "before", "--force")
        assert settings() == before
        shell(top, "rm -r project; sync .")

    cluster.dfs("snapshot", "restore", f"/{top.name}", "before", "project", "--to", f"/{top.name}/copy")
    assert settings() == []


def test_a_second_restore_does_not_bring_back_a_removed_quota(cluster, top):
    project = f"/{top.name}/project"
    shell(top, "mkdir project")
    cluster.dfs("quota", "set", project, "--bytes", "1GiB")
    cluster.dfs("snapshot", "create", f"/{top.name}", "before")
    shell(top, "rmdir project; sync .")
    cluster.dfs("snapshot", "restore", f"/{top.name}", "before")

    cluster.dfs("quota", "rm", project)
    cluster.dfs("snapshot", "restore", f"/{top.name}", "before")
    assert cluster.json("quota", "ls", f"/{top.name}") == []


def test_a_schedule_returns_from_a_snapshot(cluster, top):
    project = f"/{top.name}/project"
    shell(top, "mkdir project")
    cluster.dfs("snapshot", "create", f"/{top.name}", "before")
    cluster.dfs("snapshot", "schedule", project, "--weekly", 4)

    def is_removed():
        for snapshot in (top / "project/.snapshots").glob("*"):
            cluster.dfs("snapshot", "rm", project, snapshot.name)
        return cluster.succeeds("rm", "-r", project)

    cluster.wait_for("it is removed before the schedule's next snapshot", is_removed)
    cluster.dfs("snapshot", "restore", f"/{top.name}", "before")
    cluster.wait_for("the schedule runs", lambda: list((top / "project/.snapshots").glob("weekly-*")))


def test_a_closed_file_stays_closed_although_the_restore_replaces_it_first(cluster, top):
    cluster.dfs("set", "--trash", "off", f"/{top.name}")
    shell(top, "mkdir dir; echo old | tee other dir/file")
    cluster.dfs("snapshot", "create", f"/{top.name}", "before")
    shell(top, "chmod 600 dir/file; mv dir/file other")

    cluster.dfs("snapshot", "restore", f"/{top.name}", "before", "--force")
    assert mode_of(top / "dir/file") == 0o600


def test_another_group_keeps_what_all_others_have(cluster, top):
    shell(top, "umask 2; mkdir dir; echo old >file")
    cluster.dfs("snapshot", "create", f"/{top.name}", "before")
    shell(top, "umask 2; rm -r *; mkdir dir; echo newer >file; chgrp 7 *")

    cluster.dfs("snapshot", "restore", f"/{top.name}", "before", "--keep-new")
    assert [mode_of(top / name) for name in ("dir", "file")] == [0o755, 0o644]


def test_a_file_needs_room_in_the_trash_only_with_its_last_name(cluster, top):
    shell(top, "mkdir work")
    cluster.dfs("quota", "set", f"/{top.name}", "--bytes", "1GiB", "--history", "1MiB")
    cluster.dfs("snapshot", "create", f"/{top.name}/work", "empty")
    restore = ["snapshot", "restore", f"/{top.name}/work", "empty"]

    write_synced(top / "file", bytes(2 * MIB))
    shell(top, "ln file work/link")
    cluster.dfs(*restore)

    shell(top, "ln file work/link; mv file work")
    cluster.refused(1, "room for 1 MiB of 2 MiB", *restore)


def test_a_snapshot_does_not_open_files_in_a_new_directory_of_the_same_name(cluster, top):
    shell(top, "mkdir -m 700 private; echo secret >private/file")
    cluster.dfs("snapshot", "create", f"/{top.name}", "before")
    shell(top, "rm -r private; mkdir private")

    restore = ["snapshot", "restore", f"/{top.name}", "before"]
    cluster.refused(1, "more users can enter", *restore, "private/file")
    cluster.dfs(*restore, "--keep-new")
    assert (top / "private/file").exists()
    assert not others_read(top / "private/file")


@pytest.mark.parametrize("path", ["", "/private", "/private/sub/file"])
@pytest.mark.parametrize("replacement", ["rm -r private", "rm private/sub/file; mv private moved"])
def test_the_trash_does_not_open_files_in_a_new_directory_of_the_same_name(cluster, top, replacement, path):
    shell(top, "mkdir -m 700 private; mkdir private/sub; echo secret >private/sub/file")
    shell(top, f"{replacement}; mkdir -p private/sub; sync .")

    restore = ["trash", "restore", f"/{top.name}{path}"]
    assert f"/{top.name}/private: " in cluster.refused(1, "more users can enter", *restore)
    assert not (top / "private/sub/file").exists()

    (top / "private").chmod(0o700)
    cluster.dfs(*restore)
    assert (top / "private/sub/file").read_text() == "secret\n"


def test_a_version_that_was_private_closes_its_file(cluster, top):
    cluster.dfs("set", "--versions", 5, f"/{top.name}")
    shell(top, "umask 77; echo secret >file; echo public >file; chmod 644 file")
    assert "now closed" in cluster.dfs("versions", "restore", f"/{top.name}/file", 1).stderr
    assert (top / "file").read_text() == "secret\n"
    assert not others_read(top / "file")


def test_a_version_needs_force_if_the_present_content_cannot_be_kept(cluster, top):
    cluster.dfs("set", "--versions", 5, f"/{top.name}")
    cluster.dfs("quota", "set", f"/{top.name}", "--bytes", "1GiB", "--history", "1MiB")
    write_synced(top / "file", b"old")
    write_synced(top / "file", bytes(2 * MIB))

    restore = ["versions", "restore", f"/{top.name}/file", 1]
    cluster.refused(1, "confirm with --force", *restore)
    assert (top / "file").stat().st_size == 2 * MIB
    cluster.dfs(*restore, "--force")
    assert (top / "file").read_bytes() == b"old"


@pytest.mark.parametrize(("name", "options"), [("new", []), ("file", ["--keep-new"])])
def test_a_snapshot_needs_force_where_the_trash_is_off(cluster, top, name, options):
    shell(top, "mkdir scratch; echo old >scratch/file")
    cluster.dfs("set", "--trash", "off", f"/{top.name}/scratch")
    cluster.dfs("snapshot", "create", f"/{top.name}", "before")
    (top / "scratch" / name).write_text("newer")

    restore = ["snapshot", "restore", f"/{top.name}", "before", *options]
    cluster.refused(1, "the trash is off for 1 of the files", *restore)
    assert (top / "scratch" / name).read_text() == "newer"
    cluster.dfs(*restore, "--force")
    assert cluster.json("snapshot", "diff", f"/{top.name}", "before") == []


@pytest.mark.parametrize("removes_directory", [False, True])
def test_a_series_of_which_a_part_has_given_way_is_reported(cluster, top, removes_directory):
    cluster.dfs("quota", "set", f"/{top.name}", "--bytes", "1GiB")
    names = ["photos/a/1", "photos/b/2", "photos/b/3"]
    shell(top, "mkdir -p photos/a photos/b")
    for name in names:
        write_synced(top / name, bytes(MIB))
    for name in names:
        cluster.dfs("rm", f"/{top.name}/{name}")
    if removes_directory:
        shell(top, "rmdir photos/a photos/b photos")

    def files_in_trash():
        return [entry for entry in cluster.json("trash", "ls", f"/{top.name}") if entry["size"] == MIB]

    cluster.dfs("quota", "set", f"/{top.name}", "--history", "2MiB", "--force")
    cluster.wait_for("the oldest file has given way", lambda: len(files_in_trash()) == 2)
    cluster.refused(1, "have left the trash", "trash", "restore", f"/{top.name}/photos")
    assert [(top / name).exists() for name in names] == [False, True, True]


def test_inode_flags_return(cluster, top):
    shell(top, "mkdir -p tree/dir; cd tree; touch dir/fixed log plain; ln dir/fixed link")
    shell(top, "cd tree; chattr +A plain; chattr +a log; chattr +i dir/fixed dir")
    flags = "lsattr -d tree/dir tree/dir/fixed tree/link tree/log tree/plain"
    before = shell(top, flags)
    cluster.dfs("snapshot", "create", f"/{top.name}", "before")

    shell(top, "chattr -R -ia tree; rm tree/plain; sync tree")
    cluster.dfs("trash", "restore", f"/{top.name}/tree/plain")
    assert shell(top, "lsattr tree/plain") in before

    cluster.dfs("snapshot", "restore", f"/{top.name}", "before")
    assert shell(top, flags) == before

    shell(top, "chattr -R -ia tree")
    shutil.rmtree(top / "tree")
    cluster.dfs("snapshot", "restore", f"/{top.name}", "before")
    assert shell(top, flags) == before


@pytest.mark.parametrize(("change", "lacking"), [("chown 7", "owner"), ("chattr +i", "inode flags")])
def test_attributes_that_a_user_cannot_restore_are_reported(cluster, top, change, lacking):
    shell(top, f"echo old >file; chown 1000:1000 . file; {change} file")
    cluster.dfs("snapshot", "create", f"/{top.name}", "before")
    shell(top, "chattr -i file; rm file")

    restore = ["snapshot", "restore", f"/{top.name}", "before"]
    cluster.refused(1, f"restored without its {lacking}", *restore, **UNPRIVILEGED)
    assert (top / "file").read_text() == "old\n"
