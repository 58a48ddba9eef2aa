"""Restoring a tree as it was before its removal, and listing the trash."""

import contextlib
import os
import shutil
import sqlite3
import sys

import pytest

from harness.basics import UNPRIVILEGED, released, run
from harness.loopback import Cluster

FILES = ["a", "b", "c", "sub/d", "sub/e", "sub/1/2/3/4/5/6/deep"]
EARLIER = ["earlier", "sub/earlier"]


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    programs = module_sandbox.public_programs()
    cluster = Cluster(module_sandbox, chunkds=1, settings={"replicas": 1}, programs=programs).up()
    cluster.mount()
    yield cluster
    cluster.dfs("fsck")


@pytest.fixture
def app(cluster):
    """The place of the directory /app, with an empty trash."""
    top = cluster.place("mount")
    run("find", top, "-mindepth", "1", "-delete")
    cluster.dfs("ls", "/")
    cluster.dfs("trash", "empty", "/")
    return top / "app"


def create(top, names):
    for name in names:
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).touch()


def use(top):
    """Leaves FILES and a database. Its last calls are deletions that must not be undone."""
    create(top, FILES + EARLIER)
    with contextlib.closing(sqlite3.connect(top / "db", isolation_level=None)) as database:
        database.execute("create table t (x)")
        database.execute("insert into t values (1)")
    assert len(files(top)) == len(FILES + EARLIER) + 1
    for name in EARLIER:
        (top / name).unlink()


def files(top):
    return {str(path.relative_to(top)) for path in top.rglob("*") if path.is_file()}


def listed(cluster, *arguments, key="path"):
    return [entry[key] for entry in cluster.json("trash", "ls", *arguments)]


@pytest.mark.parametrize(
    "command",
    [
        "rm -r app",
        "rm -r app/*",
        "rm -r app/*; rmdir app",
        "for name in app/*; do rm -r $name; done",
        "find app -delete",
        "find app -type f | xargs -n 2 rm",
        "mv app other; mv other app; rm -r app",
        pytest.param("mkdir none; rsync -r --delete none/ app", marks=pytest.mark.needs("rsync")),
        pytest.param("git init -q --template= .; git clean -fdq", marks=pytest.mark.needs("git")),
    ],
)
def test_a_removal_comes_back_without_earlier_deletions(cluster, app, command):
    use(app)
    run("sh", "-ec", command, cwd=app.parent)
    assert cluster.json("trash", "restore", "/app")["older"] == len(EARLIER) + 1
    assert files(app) == {*FILES, "db"}


@pytest.mark.parametrize("remover", ["the same process", "dfs"])
def test_a_tree_is_one_entry_and_keeps_its_time(cluster, app, remover):
    use(app)
    modified = app.stat().st_mtime_ns
    if remover == "dfs":
        cluster.dfs("rm", "-r", "/app")
    else:
        shutil.rmtree(app)
    assert listed(cluster, "--trees") == ["/app/earlier", "/app/sub/earlier", "/app"]

    cluster.dfs("trash", "restore", "/app")
    assert files(app) == {*FILES, "db"}
    assert app.stat().st_mtime_ns == modified


def test_an_interrupted_removal_is_undone_although_others_watched_it(cluster, app):
    use(app)
    for name in sorted(os.listdir(app))[:3]:
        (app / name).unlink()
        run("ls", "-R", app)
    assert cluster.json("trash", "restore", "/app")["restored"] == 3
    assert files(app) == {*FILES, "db"}


def test_a_tree_that_was_removed_twice_has_two_states(cluster, app):
    for name in ("first", "second", "third"):
        create(app, [name])
        shutil.rmtree(app)

    first, _, _ = listed(cluster, "--trees", key="id")
    cluster.dfs("trash", "restore", "/app", "--tree", first, "--to", "/old")
    cluster.dfs("trash", "restore", "/app")
    assert files(app.parent) == {"old/first", "app/third"}


def test_only_the_journal_of_an_open_transaction_comes_back(cluster, app):
    use(app)
    with contextlib.closing(sqlite3.connect(app / "db")) as database:
        database.execute("insert into t values (2)")
        run("rm", "-r", app)
    cluster.dfs("trash", "restore", "/app")
    assert files(app) == {*FILES, "db", "db-journal"}

    commit = "import sqlite3; sqlite3.connect('db').executescript('insert into t values (3)')"
    run("sh", "-ec", 'rm db-journal; ls; "$0" -c "$1"; rm db', sys.executable, commit, cwd=app)
    cluster.dfs("trash", "restore", "/app")
    assert files(app) == {*FILES, "db"}


def test_a_committed_journal_of_an_old_mount_stays_in_the_trash(cluster, app):
    old = cluster.mount("old", programs=released("0.2.0")) / "app"
    use(old)
    shutil.rmtree(old)
    cluster.stop("old")

    cluster.dfs("trash", "restore", "/app")
    assert files(app) - set(EARLIER) == {*FILES, "db"}


def test_pages_continue_each_other_across_retentions(cluster, app):
    names = [f"{'xy'[number % 2]}/{number}" for number in range(340)]
    create(app, names)
    cluster.dfs("set", "--trash", "1h", "/app/y")
    for name in names:
        (app / name).unlink()
    cluster.dfs("ls", "/app/x", "/app/y")

    def has_indexed():
        return any(job["progress"].get("indexing_steps") for job in cluster.json("jobs"))

    cluster.wait_for("the trash is indexed", has_indexed)
    paths = [f"/app/{name}" for name in names]
    page = listed(cluster, "/app", "--limit", 300, key="id")
    assert listed(cluster, "/app", "--after", page[-1]) == paths[300:]
    assert listed(cluster, "/app/y") == paths[1::2]


def test_a_user_does_not_take_the_place_of_a_shared_directory(cluster, app):
    create(app, ["shared/own", "shared/other"])
    app.chmod(0o777)
    os.chown(app / "shared/own", UNPRIVILEGED["user"], -1)
    shutil.rmtree(app / "shared")

    cluster.refused(1, "its owner or root", "trash", "restore", "/app/shared", **UNPRIVILEGED)
    cluster.dfs("trash", "restore", "/app/shared")
    assert files(app) == {"shared/own", "shared/other"}


def test_a_user_restores_the_settings_that_root_had_made(cluster, app):
    create(app, ["own/a", "own/b"])
    run("chown", "-R", "{user}:{group}".format(**UNPRIVILEGED), app)
    cluster.dfs("set", "--versions", 5, "/app")
    cluster.dfs("set", "--trash", "7d", "--versions", 0, "/app/own")
    cluster.dfs("quota", "set", "/app/own", "--files", 1)
    cluster.dfs("quota", "set", "/app/own", "--user", 7, "--bytes", "1GiB")

    def settings():
        (app / "own/a").write_text("x")
        commands = ["quota ls", "du /app/own", "versions ls /app/own/a"]
        return [cluster.json(*command.split()) for command in commands]

    before = settings()
    cluster.dfs("rm", "-r", "/app/own", **UNPRIVILEGED)
    cluster.dfs("trash", "restore", "/app/own", **UNPRIVILEGED)
    assert settings() == before
