"""Renames on two mounts: each job has one winner, and no call sees ESTALE or an old name."""

import contextlib
import os

import pytest

from harness.basics import run, size

from .mounts import (
    AS_USER,
    FORK,
    OWN_PID_NAMESPACE,
    TIMEOUT,
    WITHOUT_PTRACE,
    Mount,
    Worker,
    provide_fuse_device,
)

JOBS = int(os.environ.get("DFS_JOBS", size(400, 30)))
WRAPPERS = {
    "as_root": (),
    "without_ptrace": WITHOUT_PTRACE,
    "in_own_pid_namespace": OWN_PID_NAMESPACE,
    "as_user": AS_USER,
}


def make_file(source, _target):
    source.touch()


def make_directory(source, _target):
    source.mkdir()


def make_linked_file(source, _target):
    source.touch()
    os.link(source, f"{source}.link")


def make_both(source, target):
    source.touch()
    target.touch()


def move_back(source, target):
    target.touch()
    target.rename(source)


@pytest.fixture(scope="module", params=WRAPPERS)
def mounts(cluster, request):
    wrapper = WRAPPERS[request.param]
    if wrapper == AS_USER:
        provide_fuse_device(cluster)
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(contextlib.closing(Mount(cluster, wrapper))) for _ in range(2)]


@pytest.fixture
def a(mounts, directory):
    top = mounts[0].path / directory.name
    Worker(lambda: [(top / stage).mkdir() for stage in ("new", "ready", "taken")]).result()
    return top


@pytest.fixture
def b(mounts, directory):
    return mounts[1].path / directory.name


def race(a, b, make, source="new/{}", target="taken/{}"):
    """Two workers on each mount try to rename each job at the same moment."""
    together = FORK.Barrier(4, timeout=TIMEOUT)

    def claim(top, makes):
        outcomes = []
        for job in range(JOBS):
            old, new = (top / name.format(job) for name in (source, target))
            if makes:
                make(old, new)
            together.wait()
            new.exists()
            old.stat()
            together.wait()
            try:
                old.rename(new)
                outcomes.append("won")
            except OSError as error:
                outcomes.append("lost" if isinstance(error, FileNotFoundError) else error.strerror)
            together.wait()
        return outcomes

    workers = [Worker(claim, top, number == 0) for number, top in enumerate([a, b] * 2)]
    jobs = zip(*(worker.result() for worker in workers), strict=True)
    assert [job for job in jobs if sorted(job) != ["lost", "lost", "lost", "won"]] == []


def test_race_for_a_file(a, b):
    race(a, b, make_file)


def test_race_within_one_directory(a, b):
    race(a, b, make_file, target="new/{}.taken")


def test_race_for_a_directory(a, b):
    race(a, b, make_directory)


def test_race_for_a_directory_within_its_parent(a, b):
    race(a, b, make_directory, target="new/{}.taken")


def test_race_for_a_file_with_two_links(a, b):
    race(a, b, make_linked_file)


def test_race_to_replace_a_file(a, b):
    race(a, b, make_both)


def test_race_for_a_token_that_returns(a, b):
    race(a, b, move_back, "new/free", "new/held")


def test_a_moving_file_is_found_or_absent(a, b):
    names = ["new/file", "new/moved", "taken/file"]
    done = FORK.Event()

    def poll():
        while not done.wait(0.001):
            for name in names:
                # It raises ESTALE, but not ENOENT.
                (b / name).exists()

    def move():
        (a / names[0]).touch()
        for turn in range(JOBS):
            old, new = (names[(turn + step) % len(names)] for step in range(2))
            (a / old).rename(a / new)
            (b / new).stat()

    pollers = [Worker(poll) for _ in range(2)]
    try:
        Worker(move).result()
    finally:
        done.set()
        for poller in pollers:
            poller.result()


def test_a_rename_between_two_links_does_nothing(a, b):
    def work():
        (b / "one").touch()
        os.link(a / "one", a / "two")
        (b / "one").rename(b / "two")
        return (b / "one").stat().st_nlink

    assert Worker(work).result() == 2


def test_mounts_rotate_files_in_turns(a, b):
    def work():
        for number in range(3):
            (a / f"log.{number}").touch()
        for turn, top in enumerate([b, a] * 4):
            (top / "log.1").rename(top / "log.2")
            (top / "log.0").rename(top / "log.1")
            (top / "log.0").write_text(str(turn))
        return [(b / f"log.{number}").read_text() for number in range(3)]

    assert Worker(work).result() == ["7", "6", "5"]


def test_a_directory_in_use_moves_on_after_a_move_elsewhere(a, b):
    def work(job, stage):
        (b / "new" / job).mkdir()
        os.chdir(b / "new" / job)
        (a / "new" / job).rename(a / "ready" / job)
        (b / "ready" / job).rename(b / stage / job)
        return os.getcwd()

    for job, stage in enumerate(["taken", "new"] * 3):
        assert Worker(work, str(job), stage).result() == str(b / stage / str(job))


def test_no_old_name_resolves_in_a_busy_directory(a, b):
    def change(busy, done):
        while not done.is_set():
            (busy / str(os.getpid())).mkdir()
            (busy / str(os.getpid())).rmdir()

    def count_old_names(busy):
        names = [f"{busy}/job{number}" for number in range(10)]
        # An open file stays valid, so only its name can fail.
        for name in names:
            os.open(b / name, os.O_CREAT)
        count = 0
        for name in names:
            (a / name).unlink()
            count += (b / name).exists()
        return count

    for busy in ("new", "ready", "taken"):
        done = FORK.Event()
        changers = [Worker(change, b / busy, done) for _ in range(4)]
        try:
            assert Worker(count_old_names, busy).result() == 0
        finally:
            done.set()
            for changer in changers:
                changer.result()


@pytest.mark.parametrize("mounts", ["as_root"], indirect=True)
def test_a_mount_below_a_moved_directory_stays(a, b):
    (b / "new/job/point").mkdir(parents=True)
    run("mount", "-t", "tmpfs", "none", b / "new/job/point")
    (a / "new/job").rename(a / "ready/job")
    (b / "ready/job").rename(b / "taken/job")
    run("umount", b / "taken/job/point")
