"""Restoring a tree as it was before its removal, and listing the trash."""

import contextlib
import os
import shutil
import sqlite3
import sys

import pytest

from harness.basics import UNPRIVILEGED, run
from harness.calls import sync, write_synced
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
        # A restore waits for the buffered removals of its top directory, and these can end in a deeper one.
        "find app -type f | xargs -n 2 rm; sync .",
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
        sync(app.parent)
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


def restore_in_part(cluster, cause, **user):
    return cluster.refused(1, cause, "trash", "restore", "/app", may_print=True, **user)


@pytest.mark.parametrize(
    ("command", "purged", "directory"),
    [
        ("rm -r app", "sub/1/2/3/4/5/6/deep", "/app/sub/1/2/3/4/5/6"),
        ("rm -r app/*", "sub", "/app"),
        ("find app -type f -delete", "sub/d", "/app/sub"),
    ],
)
def test_a_partly_purged_tree_is_reported(cluster, app, command, purged, directory):
    create(app, FILES)
    run("sh", "-ec", f"{command}; sync .", cwd=app.parent)
    cluster.dfs("trash", "empty", f"/app/{purged}")

    assert f" {directory}: " in restore_in_part(cluster, "the trash lacks 1 of its names")
    assert files(app) == {name for name in FILES if not name.startswith(purged)}


def test_replaced_files_return_after_their_successors_were_removed(cluster, app):
    create(app, FILES)
    for name in FILES:
        (app / name).write_text("original")
    for name in FILES:
        (app / "new").write_text("damaged")
        (app / "new").rename(app / name)
    run("rm", "-r", app)

    cluster.dfs("trash", "restore", "/app", "--replaced")
    assert {name: (app / name).read_text() for name in files(app)} == dict.fromkeys(FILES, "original")


def test_a_repeated_restore_reports_what_has_left_the_trash_since(cluster, app):
    create(app, ["a/small", "b/small", "c/small"])
    for name in "ab":
        (app / name / "big").write_bytes(bytes(2000))
    cluster.dfs("rm", "-r", "/app")
    cluster.dfs("quota", "set", "/", "--bytes", 1000, "--history", "off")
    assert cluster.dfs("trash", "restore", "/app", check=False).returncode == 1

    cluster.dfs("quota", "rm", "/")
    cluster.dfs("trash", "empty", "/app/a/big")
    assert " /app/a: " in restore_in_part(cluster, "the trash lacks 1 of its names")
    assert files(app) == {"a/small", "b/small", "b/big", "c/small"}


def test_a_partly_expired_tree_is_reported(cluster, app):
    create(app, FILES)
    cluster.dfs("set", "--trash", "1s", "/app/sub")
    cluster.dfs("rm", "-r", "/app")
    cluster.wait_for("a part has expired", lambda: not listed(cluster, "/app/sub"))
    restore_in_part(cluster, "the trash lacks 1 of its names")


def test_earlier_deletions_and_restored_parts_are_not_missed(cluster, app):
    use(app)
    run("rm", "-r", app)
    for part in ("a", "sub/1"):
        cluster.dfs("trash", "restore", f"/app/{part}")
    cluster.dfs("trash", "empty", "/app/earlier")

    cluster.dfs("trash", "restore", "/app")
    assert files(app) == {*FILES, "db"}


@pytest.mark.parametrize("arguments", [["-r", "/app"], ["/app/own", "/app/other"]])
def test_a_user_learns_that_files_of_others_stay_in_the_trash(cluster, app, arguments):
    create(app, ["own", "other"])
    app.parent.chmod(0o777)
    run("chown", "{user}:{group}".format(**UNPRIVILEGED), app, app / "own")
    cluster.dfs("rm", *arguments)

    restore_in_part(cluster, "not yours", **UNPRIVILEGED)
    assert files(app) == {"own"}
    cluster.dfs("trash", "restore", "/app")
    assert files(app) == {"own", "other"}


@pytest.mark.parametrize(("remover", "is_written"), [("rm", False), ("dfs", False), ("rm", True)])
def test_a_removal_that_was_run_again_is_undone_whole(cluster, app, remover, is_written):
    use(app)
    create(app, ["finished/file"])
    run("rm", "-r", app / "finished")
    run("chown", "-R", "{user}:{group}".format(**UNPRIVILEGED), app)
    os.chown(app / "sub", 0, 0)

    command = ["rm", "-rf", app] if remover == "rm" else [f"{cluster.programs}/dfs", "rm", "-r", "/app"]
    run(*command, env=cluster.environment, check=False, **UNPRIVILEGED)
    cluster.dfs("ls", "/app")
    assert files(app) == {"sub/d", "sub/e"}
    if is_written:
        (app / "sub/d").write_text("later")
    run(*command, env=cluster.environment)

    if is_written:
        restore_in_part(cluster, "restore again")
    cluster.dfs("trash", "restore", "/app")
    assert files(app) == {*FILES, "db"}


def test_a_tree_that_was_removed_twice_has_two_states(cluster, app):
    for name in ("first", "second", "third"):
        create(app, [name])
        shutil.rmtree(app)
    sync(app.parent)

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


def test_the_entries_of_others_cost_a_user_few_requests(cluster, app):
    others = [f"others/{number}" for number in range(2048)]
    create(app, ["first", "last", *others])
    for name in ("first", "last"):
        os.chown(app / name, UNPRIVILEGED["user"], -1)
    for name in ("first", *others, "last"):
        (app / name).unlink()
    cluster.dfs("ls", "/app", "/app/others")

    queries = 'dfs_master_request_duration_seconds_count{op="query_tree"}'
    before = cluster.metric("master-1", queries)
    shown = cluster.dfs("trash", "ls", **UNPRIVILEGED).stdout
    assert [line.split()[-1] for line in shown.splitlines()[1:]] == ["/app/first", "/app/last"]
    # One request for each 256 entries would make nine. On a busy machine, the leader ends a page early.
    assert 1 <= cluster.metric("master-1", queries) - before <= 4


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
        write_synced(app / "own/a", b"x")
        commands = ["quota ls", "du /app/own", "versions ls /app/own/a"]
        return [cluster.json(*command.split()) for command in commands]

    before = settings()
    cluster.dfs("rm", "-r", "/app/own", **UNPRIVILEGED)
    cluster.dfs("trash", "restore", "/app/own", **UNPRIVILEGED)
    assert settings() == before
