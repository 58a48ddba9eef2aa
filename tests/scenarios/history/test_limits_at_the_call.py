"""Quotas and the depth limit leave calls asynchronous, and still fail the very call that exceeds them."""

import errno
import itertools
import os

import pytest

from harness.basics import MIB, run
from harness.calls import sync
from harness.loopback import Cluster

DEPTH_MAX = 1024


@pytest.fixture
def cluster(sandbox):
    cluster = Cluster(sandbox, 1, 1, {"replicas": 1})
    yield cluster.up()
    cluster.dfs("fsck")


@pytest.fixture
def top(cluster):
    return cluster.mount()


def asynchronous_calls(cluster):
    return cluster.metric("mount", "dfs_mount_async_operations_total")


def limited(cluster, directory, *options):
    directory.mkdir()
    cluster.dfs("quota", "set", f"/{directory.name}", *options)
    return directory


def calls_until(code, call):
    """How often `call(number)` succeeds."""
    for number in itertools.count():
        try:
            call(number)
        except OSError as error:
            assert error.errno == code, error
            return number


def test_empty_quotas_leave_small_files_asynchronous(cluster, top):
    for name in "abc":
        (cluster.mount(name) / name).write_text("elsewhere")

    quotas = ["--bytes 1GiB", "--bytes 50MiB", "--files 2000", "--user 0 --bytes 1GiB", "--group 0 --files 2000"]
    for number, options in enumerate(quotas):
        home = limited(cluster, top / str(number), *options.split())
        before = asynchronous_calls(cluster)
        for name in range(100):
            (home / str(name)).write_bytes(bytes(2000))
        assert asynchronous_calls(cluster) - before > 50, options


def test_a_window_never_accepts_more_than_the_quota(cluster, top):
    def fill(directory, step):
        """Returns the accepted size. A refusal at close or fsync is an exception."""
        with open(directory / "file", "wb", buffering=0) as file:
            accepted = calls_until(errno.EDQUOT, lambda n: os.pwrite(file.fileno(), bytes(MIB // 8), n * step))
            os.fsync(file.fileno())
        return accepted * step

    assert fill(limited(cluster, top / "dense", "--bytes", "20MiB"), MIB // 8) == 20 * MIB
    assert fill(limited(cluster, top / "sparse", "--user", "0", "--bytes", "20MiB"), 128 * MIB) == 160 * 128 * MIB

    shared = limited(cluster, top / "shared", "--user", "7", "--files", "300")

    def give_away(number):
        os.mknod(shared / str(number))
        os.chown(shared / str(number), 7, 7)

    assert calls_until(errno.EDQUOT, give_away) == 300
    sync(shared)

    # The tree has write leases from outside the quota.
    small = limited(cluster, top / "small", "--files", "10")
    (top / "tree/inner").mkdir(parents=True)
    (top / "tree").rename(small / "tree")
    assert calls_until(errno.EDQUOT, lambda number: os.mknod(small / f"tree/inner/{number}")) == 8
    sync(small)


def test_a_window_follows_what_other_sessions_move_in(cluster, top):
    home = limited(cluster, top / "home", "--bytes", "1GiB")
    (home / "inbox").mkdir()
    (top / "tree").mkdir()
    run("fallocate", "-l", "1023M", top / "tree/large")

    with open(home / "file", "wb", buffering=0) as file:
        cluster.dfs("mv", "/tree", "/home/inbox/tree")
        os.listdir(home / "inbox")
        assert calls_until(errno.EDQUOT, lambda _: file.write(bytes(MIB // 8))) == 8
        (home / "inbox/tree/large").unlink()
        file.write(bytes(MIB))
        os.fsync(file.fileno())


def test_a_window_holds_across_a_restart_of_the_leader(cluster, top):
    home = limited(cluster, top / "home", "--files", "300")
    for number in range(100):
        os.mknod(home / f"early-{number}")
    cluster.restart("master-1")
    assert calls_until(errno.EDQUOT, lambda number: os.mknod(home / str(number))) == 200
    sync(home)


def test_mkdir_and_rename_report_the_depth_limit(cluster, top, monkeypatch):
    def descend(_):
        os.mknod("takes the lease")
        os.mkdir("d")
        os.chdir("d")

    # Renames build most of the depth cheaply.
    chain = "/d" * 47
    for number in range(20):
        os.makedirs(f"{top}/{number}{chain}")

    with monkeypatch.context() as patch:
        patch.chdir(f"{top}/0{chain}")
        for number in range(1, 20):
            os.rename(top / str(number - 1), f"{top}/{number}{chain}/d")
        before = asynchronous_calls(cluster)
        assert calls_until(errno.ENAMETOOLONG, descend) == DEPTH_MAX - 20 * 48
        assert asynchronous_calls(cluster) > before

        run("mkdir", "-p", top / "a/b/c")
        assert calls_until(errno.ENAMETOOLONG, lambda _: os.rename(top / "a", "../../a")) == 0
        os.rename(top / "a", "../../../a")
        assert calls_until(errno.ENAMETOOLONG, lambda _: os.mkdir("../../../a/b/c/d")) == 0
    sync(top)
