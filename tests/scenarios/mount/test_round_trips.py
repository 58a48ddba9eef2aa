"""The requests that work between two mounts costs. `scripts/bench --round-trips` measures their latency."""

import contextlib
import os
import random
import sqlite3
import subprocess

import pytest

from harness.basics import run
from harness.calls import sync
from harness.loopback import Cluster

OPERATIONS = ["lookup", "getattr", "readdir", "open", "take_lease"]


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    cluster = Cluster(module_sandbox).up()
    for name in "ab":
        cluster.mount(name)
    return cluster


@pytest.fixture
def a(cluster, request):
    path = cluster.place("a") / request.node.name
    path.mkdir()
    return path


@pytest.fixture
def b(cluster, a):
    return cluster.place("b") / a.name


@contextlib.contextmanager
def requests(cluster):
    """Afterwards, the number of each kind that the master has answered."""

    def total(op):
        return cluster.metric("master-1", f'dfs_master_request_duration_seconds_count{{op="{op}"}}')

    counts = {op: -total(op) for op in OPERATIONS}
    yield counts
    for op in OPERATIONS:
        counts[op] += total(op)


def fill(directory, count):
    for number in range(count):
        (directory / str(number)).write_text(str(number))
    sync(directory)


def test_a_handoff_needs_one_lookup_and_no_open(cluster, a, b):
    with requests(cluster) as made:
        for name in map(str, range(100)):
            (a / name).write_text(name)
            assert (b / name).read_text() == name
            (b / name).unlink()
            assert not (a / name).exists()

    assert 100 <= made["lookup"] < 200, made
    assert made["open"] < 50, made


def test_an_open_that_truncates_brings_the_write_lease(cluster, a, b):
    # Few files in each directory, so that the mount does not take them all at once.
    for number in range(20):
        (a / str(number)).mkdir()
        fill(a / str(number), 1)

    with requests(cluster) as made:
        for number in range(20):
            (b / f"{number}/0").write_text("new")

    assert made["open"] >= 20, made
    assert made["take_lease"] < 10, made
    assert {path.read_text() for path in a.glob("*/0")} == {"new"}


@pytest.mark.parametrize("count", [10, 1500])
def test_a_watcher_gets_the_changes_and_does_not_list_again(cluster, a, b, count):
    fill(a, count)
    choose = random.Random(count).choice

    def described(directory):
        return run("ls", "-liA", "--time-style=+", directory).stdout.splitlines()[1:]

    def change_and_compare(number):
        names = sorted(os.listdir(a))
        (a / f"new{number}").write_text("x" * number)
        (a / choose(names[:5])).rename(a / choose([f"moved{number}", names[-1]]))
        (a / names[5]).unlink()
        (a / f"link{number}").symlink_to("nowhere")
        (a / f"other{number}").write_text("y")

        with requests(cluster) as made:
            seen = described(b)
        assert seen == described(a)
        return made

    rounds = [change_and_compare(number) for number in range(12)]
    # The first update has all names of a small directory.
    assert rounds[0]["readdir" if count > 256 else "getattr"] > 0
    # The median: on a busy machine, a prefetch or a recall may not end in time.
    assert sorted(made["readdir"] for made in rounds)[6] == 0, rounds
    assert sorted(sum(made.values()) for made in rounds)[6] < 30, rounds


def test_a_long_listing_keeps_what_the_kernel_has_cached(cluster, a, b):
    def answered():
        samples = [f'dfs_mount_request_duration_seconds_count{{op="{op}"}}' for op in ("lookup", "getxattr")]
        return sum(cluster.metric("b", sample) for sample in samples)

    def add_and_list(number):
        for letter in "abcdefgh":
            (a / f"{letter}{number}").touch()
        before = answered()
        assert run("ls", "-li", b).stdout == run("ls", "-li", a).stdout
        return answered() - before

    fill(a, 2500)
    rounds = [add_and_list(number) for number in range(7)]
    # Older kernels cannot expire a name, so they cache none in a busy directory.
    if tuple(map(int, os.uname().release.split(".")[:2])) >= (6, 5):
        # Cached names also expire with time.
        assert 0 < min(rounds) < 250, rounds


def test_a_listing_has_each_name_once_while_new_names_are_looked_up(a, b):
    def described(directory):
        return [(entry.name, entry.inode(), entry.stat(follow_symlinks=False).st_size) for entry in os.scandir(directory)]

    for number in range(5):
        # Long names, so that a listing takes several replies.
        for file in range(10 if number else 200):
            (a / f"{number}.{file}".ljust(250, "x")).symlink_to("nowhere")
        assert described(b) == described(a)


def test_the_first_removal_brings_the_lease_of_the_directory(cluster, a):
    def asks_for_the_entries(name):
        (a / name).mkdir()
        fill(a / name, 6)
        # A new session has no lease hints.
        remover = cluster.mount(name) / a.name / name
        (remover / "0").unlink()
        os.listdir(remover)

        with requests(cluster) as made:
            (remover / "1").unlink()
        cluster.stop(name)
        return made["readdir"] == 1

    # The response does not wait for a hint that is late.
    assert any(asks_for_the_entries(f"remover{number}") for number in range(8))


def test_an_updated_listing_follows_a_chmod(a, b):
    def list_as_user():
        directory = os.open(b, os.O_PATH)
        command = ["ls", f"/proc/self/fd/{directory}/"]
        listed = subprocess.run(command, user=1234, pass_fds=[directory], capture_output=True, check=False)
        os.close(directory)
        return len(listed.stdout.split())

    for count in range(1, 4):
        fill(a, count)
        assert list_as_user() == count

    a.chmod(0o700)
    assert len(os.listdir(b)) == 3
    assert list_as_user() == 0


def test_a_transaction_does_not_list_its_directory(cluster, a):
    with contextlib.closing(sqlite3.connect(a / "db", isolation_level=None)) as database, requests(cluster) as made:
        for number in range(30):
            database.execute(f"create table t{number} (x)")

    assert made["readdir"] + made["lookup"] < 8, made
