"""The file commands of dfs, and their paths."""

import os

from harness.basics import MIB, UNPRIVILEGED, run


def test_cp_keeps_attributes_and_shares_data(cluster, top, dfs):
    source = top / "source"
    before = cluster.json("df")
    assert cluster.json("cp", "-a", "/source", "/copy")["files"] == 5

    dfs("cp", "-r", "/source/.", "/plain")
    for name in ("copy", "plain"):
        run("diff", "-r", "--no-dereference", str(source), str(top / name))
        assert (top / name / "sub").stat().st_mode & 0o777 == 0o555
    assert [(top / name / "large").stat().st_uid for name in ("copy", "plain")] == [5, 0]
    assert (top / "copy/large").stat().st_mtime_ns == (source / "large").stat().st_mtime_ns

    space = cluster.json("df")
    assert space["chunks"] == before["chunks"], (before, space)
    assert 8 * MIB <= space["dfs_bytes"] < 16 * MIB, (before, space)
    assert space["dfs_bytes"] + space["other_bytes"] == space["used_bytes"]
    assert "8.0M" in dfs("ls", "-lh", "/copy")
    assert "BY OTHERS" in dfs("df", "-h")
    assert "Usage" in dfs("ls", "--help")


def test_an_empty_directory_needs_no_search_permission(cluster, top):
    (top / "tree/empty").mkdir(parents=True)
    (top / "tree/empty").chmod(0o444)
    (top / "mine").mkdir()
    (top / "mine").chmod(0o777)

    cluster.dfs("cp", "-r", "/tree", "/mine/copy", **UNPRIVILEGED)

    assert os.listdir(top / "mine/copy") == ["empty"]


def test_a_directory_without_search_permission_is_not_listed_as_empty(cluster, top):
    (top / "closed").mkdir()
    (top / "closed/file").touch()
    (top / "closed").chmod(0o444)

    for command in ("ls", "tree"):
        done = cluster.dfs(command, "/closed", check=False, **UNPRIVILEGED)
        assert (done.returncode, "Permission denied" in done.stderr) == (1, True), done


def test_rm_and_mv_leave_the_target_of_a_symlink_alone(cluster, top):
    (top / "real/sub").mkdir(parents=True)
    (top / "link").symlink_to("real")

    cluster.refused(1, "Not a directory", "rm", "-r", "/link/")
    cluster.refused(1, "Not a directory", "mv", "/link/", "/moved")

    assert os.listdir(top / "link") == ["sub"]


def test_cp_and_ln_overwrite_only_what_they_should(cluster, top, dfs):
    source = top / "source"
    data = (source / "large").read_bytes()
    dfs("cp", "-a", "/source", "/copy")
    dfs("ln", "/copy/large", "/hard")
    for name in ("sparse", "sub/small", "empty"):
        dfs("cp", f"/source/{name}", "/copy/large")
        assert (top / "hard").read_bytes() == (source / name).read_bytes()

    dfs("cp", "-n", "/source/empty", "/source/large")
    cluster.refused(1, "same file", "cp", "/source/large", "/source/link")
    cluster.refused(1, "into itself", "cp", "-r", "/source", "/source/sub")
    cluster.refused(1, "-r copies it", "cp", "/source", "/x")
    cluster.refused(1, "just made", "cp", "/source/empty", "/copy/empty", "/")
    cluster.refused(1, "File exists", "ln", "-s", "x", "/hard")
    cluster.refused(1, "its own target", "ln", "-sf", "large", "/source/large")

    dfs("ln", "-sf", "source/large", "/hard")
    assert (top / "hard").is_symlink()
    assert (top / "hard").read_bytes() == data


def test_chown_and_chmod_set_rights_that_bind_users(cluster, top, dfs):
    dfs("cp", "-r", "/source/.", "/plain")
    dfs("ln", "-s", "source/large", "/link")
    dfs("ln", "-s", "/source/large", "/plain/outside")
    dfs("chown", "-R", "1000:daemon", "/plain")
    dfs("chmod", "-R", "go=,u+w", "/plain")
    found = [(top / name).stat() for name in ("plain/sub", "plain/sub/small", "source/large")]
    assert [(one.st_uid, one.st_gid, one.st_mode & 0o777) for one in found] == [
        (1000, 1, 0o700),
        (1000, 1, 0o600),
        (5, 6, 0o644),
    ], found

    dfs("chmod", "-w", "/plain/large")
    dfs("chmod", "600", "/source/sparse")
    for arguments in (
        ["chmod", "777", "/source"],
        ["chown", "0", "/plain"],
        ["cp", "/source/sparse", "/plain/x"],
        ["cp", "/link", "/plain/large"],
    ):
        assert "ermi" in cluster.dfs(*arguments, check=False, **UNPRIVILEGED).stderr, arguments

    dfs("chmod", "744", "/source/sub")
    assert (
        cluster.dfs("cp", "-r", "/source/sub", "/plain/unsearchable", check=False, **UNPRIVILEGED).returncode
        == 1
    )
    assert not os.listdir(top / "plain/unsearchable")
    cluster.refused(2, "no user 'no such'", "chown", "no such", "/plain")


def test_paths_are_relative_to_the_directory_of_cd(cluster, top, dfs):
    assert dfs("pwd") == "/"
    assert dfs("cat", "source/sub/small") == "small"
    dfs("cd", "source/sub")
    assert (dfs("pwd"), dfs("ls"), dfs("cat", "small")) == ("/source/sub", "small", "small")

    dfs("mkdir", "-p", "a/b")
    dfs("mv", "a", "..")
    assert (top / "source/a/b").is_dir()
    cluster.refused(1, "Not a directory", "cd", "small")
    cluster.refused(1, "refusing", "rm", "-r", ".")
    cluster.refused(1, "No such file", "chmod", "-R", "0", "")

    dfs("cd")
    assert dfs("pwd") == "/"


def test_paths_on_a_mount_are_translated(cluster, top, dfs):
    inside = {"cwd": top / "source/sub"}
    assert dfs("cat", f"{top}/source/sub/small") == dfs("cat", "small", **inside) == "small"
    dfs("cp", "small", "second", **inside)
    dfs("mkdir", "-p", f"{top}/made/below")
    dfs("rm", f"{top}/source/sub/second")
    dfs("trash", "restore", "second", **inside)
    assert (top / "source/sub/second").read_text() == "small"
    assert (top / "made/below").is_dir()
    assert not (top / top.parts[1]).exists()
    cluster.refused(1, "refusing", "rm", "-rf", str(top))

    (top / "leaves").symlink_to("../source")
    cluster.refused(1, "No such file", "rm", f"{top}/leaves/large")
    cluster.refused(1, "refusing", "rm", "-r", "/source/./")
    cluster.refused(1, "its own target", "ln", "-sf", f"{top}/made/../source/large", "/source/large")


def test_paths_on_a_mounted_subdirectory_are_translated(cluster, top, dfs):
    part = cluster.mount("part", options="subdir=/source/sub,timeout=2m")
    assert dfs("cat", f"{part}/small") == "small"
    (top / part.relative_to("/")).mkdir(parents=True)
    cluster.refused(1, "No such file", "cat", f"{part}/small")
    dfs("mv", f"{top}/source/sub/small", top)
    assert (top / "small").exists()
    cluster.stop("part")


def test_trash_empty_needs_a_path_to_reach_beyond_the_directory_of_cd(cluster, dfs):
    dfs("rm", "/source/empty", "/source/sub/small")
    dfs("cd", "/source/sub")
    cluster.refused(2, "outside the current directory", "trash", "empty")

    dfs("cd", "/source")
    assert cluster.json("trash", "empty")["purged"] == 2


def test_a_put_that_timed_out_does_not_wait_for_its_data_again(cluster):
    cluster.freeze(*cluster.chunkds)
    log = cluster.dfs("--verbose", "--timeout", 3, "put", "-", "/file", input="data", check=False).stderr
    cluster.kill(*cluster.chunkds)

    assert "timed out" in log
    assert "before the client ended" not in log
    assert cluster.dfs("ls", "-a", "/").stdout == ""
