"""Where relative paths start: in a mount, and after `dfs cd` in this or another shell."""

import os

import pytest

from harness.basics import detach, run
from harness.calls import sync
from scenarios.mirror.pair import start_sites


@pytest.fixture
def script(cluster, top):
    """Runs a shell in a session of its own, and returns the words that it prints."""
    for name in ("a", "b"):
        (top / name).mkdir()
    environment = cluster.environment | {"PATH": f"{cluster.programs}:{os.environ['PATH']}"}

    def run_script(text, cwd=cluster.home):
        command = ("bash", "-c", text)
        return run(*command, env=environment, cwd=cwd, start_new_session=True, timeout=120).stdout.split()

    return run_script


def test_relative_paths_start_at_the_shells_directory_in_a_mount(cluster, top, dfs):
    inside = {"cwd": top / "source"}
    for name in ("both", "source/both", "outer"):
        (top / name).write_text(name)
    local = cluster.home / "local"
    local.write_text("new")

    assert (dfs("pwd", **inside), dfs("cat", "both", **inside)) == ("/source", "source/both")
    assert "sparse" in dfs("ls", **inside)
    for command in (
        "rm -rf outer both",
        f"put {local} .",
        f"put -a {local} archived",
        f"append {local} appended",
        "mkdir -p made/below",
        "cp /outer copied",
        "ln -s x linked",
        "mv /both moved",
        "snapshot create . kept",
    ):
        dfs(*command.split(), **inside)

    assert sorted(os.listdir(top)) == ["outer", "source"]
    made = {"local", "archived", "appended", "made", "copied", "linked", "moved"}
    assert set(os.listdir(top / "source")) == made | {"empty", "large", "link", "sparse", "sub"}
    assert dfs("cat", "outer", env=cluster.environment | {"DFS_CWD": "/"}, **inside) == "outer"


def test_a_relative_path_does_not_leave_the_shells_mount(cluster, top, dfs):
    part = cluster.mount("part", options="subdir=/source/sub")
    bound = cluster.home / "bound"
    bound.mkdir()
    run("mount", "--bind", top / "source/sub", bound)
    links = {"absolute": "/source", "chain": "absolute", "through": "chain/sub", "inward": top / "source"}
    for name, target in links.items():
        (top / "source/sub" / name).symlink_to(target)

    for place in (part, bound):
        assert dfs("cat", "small", cwd=place) == "small"
        for path in ("../empty", "absolute/empty"):
            cluster.refused(2, "leads out of", "rm", "small", path, cwd=place)

    # These lead nowhere on this machine, or stay in its mount.
    for path in ("absolute/", "chain", "chain/empty", "through/small", "inward/"):
        cluster.refused(2, "leads out of", "chmod", "700", path, cwd=top / "source/sub")
    dfs("rm", *links, cwd=part)

    assert os.listdir(top / "source/sub") == ["small"]
    assert (top / "source/empty").exists()
    detach(bound)


def test_a_relative_path_is_refused_in_a_mount_of_another_cluster(sandbox):
    sites = start_sites(sandbox)
    build = sites.target.place("mount") / "build"
    build.mkdir()

    sites.target.refused(2, "another cluster", "rm", "-rf", "build", cwd=sites.source.place("mount"))

    assert build.exists()


def test_a_removed_directory_does_not_become_the_root(top, script):
    assert script("rmdir ../a; dfs rm -rf source; echo $?", cwd=top / "a") == ["2"]
    assert (top / "source").exists()


def test_a_mounts_path_is_not_created_in_the_cluster(cluster, top):
    (top / top.parent.relative_to("/")).mkdir(parents=True)
    cluster.refused(2, "is ambiguous", "mkdir", "-p", top / "new")
    cluster.refused(2, "is ambiguous", "rm", "-f", top / "source/empty")


def test_a_path_of_both_the_shells_mount_and_the_cluster_is_refused(cluster, top, dfs):
    twin = top / top.relative_to("/")
    for tree in (top, twin):
        (tree / "project/build").mkdir(parents=True)
    inside = {"cwd": top / "project"}

    for path in ("project/build", "project/../project/build"):
        cluster.refused(2, "is ambiguous", "rm", "-rf", f"{top}/{path}", **inside)
    assert dfs("ls", cwd=twin / "project") == "build"

    dfs("rm", "-r", top / "project/build", env=cluster.environment | {"DFS_CWD": "/"}, **inside)
    dfs("rm", "-r", top / "project")
    assert (os.listdir(twin), os.listdir(top / "project")) == ([], ["build"])

    twin.rmdir()
    twin.symlink_to("/")
    dfs("rm", "-r", top / "project/build", **inside)
    assert os.listdir(top / "project") == []


@pytest.mark.parametrize("command", ["cp -r", "mv", "put -r", "ln -s"])
def test_a_name_that_a_command_adds_does_not_lead_into_a_mount(cluster, top, dfs, command):
    above = top / top.parent.relative_to("/")
    above.mkdir(parents=True)
    source = cluster.home / "sources" / top.name
    for made in (source, top / source.relative_to("/")):
        made.mkdir(parents=True)
        (made / "file").touch()

    dfs(*command.split(), source, top.parent)

    assert top.name in os.listdir(above)
    assert not (top / "file").exists()


def test_without_proc_a_relative_path_is_refused_in_a_mount(cluster, top, script):
    def without_proc(text, **more):
        return script(f"unshare -m bash -c 'mount -t tmpfs none /proc; {text}'", **more)

    assert without_proc("dfs rm -rf b; echo $?; DFS_CWD=/a dfs pwd", cwd=top / "a") == ["2", "/a"]
    assert (top / "b").exists()
    assert without_proc("dfs pwd") == ["/"]
    assert "DFS_CWD" in without_proc("dfs cd /a 2>&1 | cat")


def test_a_shells_last_command_keeps_its_cd(top, script):
    """bash runs that command in its own process."""
    for name in ("a/old", "b/old"):
        (top / name).mkdir()

    script("dfs -q cd /a; (dfs -q cd /b; dfs rm -r old); true")
    assert (os.listdir(top / "a"), os.listdir(top / "b")) == (["old"], [])
    assert script("dfs -q cd /a; dfs pwd") == ["/a"]
    assert script("dfs -q cd /a; (dfs -q cd /b; dfs -q cd /source); dfs pwd") == ["/a"]


def test_cd_applies_to_its_shell_and_to_what_that_starts_later(script):
    assert script("dfs -q cd /a; dfs pwd; echo $(dfs pwd); (dfs pwd | cat); bash -c 'dfs pwd'") == ["/a"] * 4
    assert script("dfs pwd") == ["/"]
    assert script("timeout 60 dfs -q cd /a; timeout 60 dfs pwd") == ["/a"]
    assert script("dfs -q cd /a; bash -c 'dfs -q cd /b; dfs pwd'; dfs pwd") == ["/b", "/a"]
    assert script("dfs -q cd /a; setsid -w bash -c 'dfs pwd; dfs -q cd /b; true'; dfs pwd") == ["/", "/a"]

    job = "mkfifo go; dfs -q cd /a; (read -r <go; dfs pwd) & dfs -q cd /b; echo >go; wait; dfs pwd"
    assert script(job) == ["/a", "/b"]


def test_a_cd_that_may_have_been_meant_for_this_shell_is_not_ignored(cluster, top, script):
    assert script("(dfs -q cd /a; true); dfs rm -r b; echo $?; dfs cd; dfs pwd") == ["2", "/"]
    assert (top / "b").exists()
    cluster.refused(2, "no shell or script", "cd", "/a", start_new_session=True)


def test_cd_and_a_later_move_in_a_mount_are_ambiguous(top, script):
    lines = "dfs -q cd /a; dfs pwd; cd ../b; dfs mkdir new; echo $?; dfs cd; dfs pwd"
    assert script(lines, cwd=top / "source") == ["/a", "2", "/b"]


def test_another_shells_cd_without_a_directory_chooses_nothing(top, script):
    assert script("bash -c 'dfs -q cd; true'; dfs pwd", cwd=top / "a") == ["/a"]
    assert script("(dfs -q cd /b; true); (dfs -q cd; true); dfs pwd; echo $?", cwd=top / "a") == ["2"]


def test_a_path_in_the_trash_may_lead_upwards(cluster, top, dfs):
    (top / "source/gone").write_text("gone")
    (top / "link").symlink_to("source/sub")
    dfs("set", "--trash", "1d", "/source")
    inside = {"cwd": top / "source/sub"}
    dfs("rm", "../gone", **inside)

    assert "/source/gone" in dfs("trash", "ls", "..", **inside)
    assert "/source/gone" in dfs("trash", "ls", "/link/../gone")
    cluster.refused(1, "No such file", "trash", "empty", "/missing/..")
    dfs("trash", "restore", "../gone", **inside)
    assert dfs("cat", "/source/gone") == "gone"


def test_a_path_of_both_the_shells_mount_and_the_trash_is_refused(cluster, top, dfs):
    dfs("set", "--trash", "1d", "/")
    twin = top / top.relative_to("/")
    for tree in (top, twin):
        (tree / "old").mkdir(parents=True)
    (top / "old").rmdir()

    for removed in (twin / "old", twin):
        removed.rmdir()
        sync(top)
        cluster.refused(2, "is ambiguous", "trash", "empty", top / "old", cwd=top)

    dfs("trash", "empty", top / "old")
    assert [entry["path"] for entry in cluster.json("trash", "ls")] == ["/old", str(top)]
