"""Where relative paths start: in a mount, and after `dfs cd` in this or another shell."""

import os

import pytest

from harness.basics import detach, run
from scenarios.mirror.pair import start_sites


@pytest.fixture
def script(cluster, top):
    """Runs a shell in a session of its own, and returns the words that it prints."""
    for name in ("a", "b"):
        (top / name).mkdir()
    environment = cluster.environment | {"PATH": f"{cluster.programs}:{os.environ['PATH']}"}

    def run_script(text, cwd=cluster.home):
        command = ("bash", "-c", f"{text}\ntrue")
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
    (top / "source/sub/absolute").symlink_to("/source")

    for place in (part, bound):
        assert dfs("cat", "small", cwd=place) == "small"
        for path in ("../empty", "absolute/empty"):
            cluster.refused(2, "leads out of", "rm", "small", path, cwd=place)
    dfs("rm", "absolute", cwd=part)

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


def test_cd_applies_to_its_shell_and_to_what_that_starts_later(script):
    assert script("dfs -q cd /a; dfs pwd; echo $(dfs pwd); (dfs pwd | cat); bash -c 'dfs pwd; true'") == ["/a"] * 4
    assert script("dfs pwd") == ["/"]
    assert script("timeout 60 dfs -q cd /a; timeout 60 dfs pwd") == ["/a"]
    assert script("dfs -q cd /a; bash -c 'dfs -q cd /b; dfs pwd; true'; dfs pwd") == ["/b", "/a"]
    assert script("dfs -q cd /a; setsid -w bash -c 'dfs pwd; dfs -q cd /b; true'; dfs pwd") == ["/", "/a"]

    job = "mkfifo go; dfs -q cd /a; (read -r <go; dfs pwd; true) & dfs -q cd /b; echo >go; wait; dfs pwd"
    assert script(job) == ["/a", "/b"]


def test_a_cd_that_may_have_been_meant_for_this_shell_is_not_ignored(cluster, top, script):
    assert script("(dfs -q cd /a; true); dfs rm -r b; echo $?; dfs cd; dfs pwd") == ["2", "/"]
    assert (top / "b").exists()
    cluster.refused(2, "no shell or script", "cd", "/a", start_new_session=True)


def test_cd_and_a_later_move_in_a_mount_are_ambiguous(top, script):
    lines = "dfs -q cd /a; dfs pwd; cd ../b; dfs mkdir new; echo $?; dfs cd; dfs pwd"
    assert script(lines, cwd=top / "source") == ["/a", "2", "/b"]
