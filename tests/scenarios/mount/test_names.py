"""Name invalidation between three mounts of one directory: `a`, `b` and `c`.

Mount B is under test. Each test uses new directories, because a mount caches no names where it has just seen
a recall.
"""

import errno
import os
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from harness.basics import has_ended, run, wait_for
from harness.local import LocalCluster

USER = 1234
# Far below the 18 s for which a name can be cached, and after which a frozen mount's session ends.
PROMPT = 8


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    cluster = LocalCluster(module_sandbox).up()
    cluster.mount("third")
    return cluster


@pytest.fixture(scope="module", params=["rw", "noexpire"])
def second(cluster, request):
    """With this kernel's notifications, and as on a kernel without FUSE_EXPIRE_ONLY."""
    place = cluster.mount("second", request.param)
    pid = cluster.pid("second")
    yield place
    run("dfs-mount", "--unmount", place)
    wait_for("the second mount's process ends", lambda: has_ended(pid))


@pytest.fixture
def a(cluster, request):
    path = cluster.top / request.node.name / "test"
    path.mkdir(parents=True)
    return path


@pytest.fixture
def b(cluster, second, a):
    return second / a.relative_to(cluster.top)


@pytest.fixture
def c(cluster, a):
    return cluster.work / "third" / a.relative_to(cluster.top)


@pytest.fixture
def pool():
    with ThreadPoolExecutor(8) as pool:
        yield pool


@pytest.fixture
def mount(request):
    def mount(point, *arguments):
        run("mount", *arguments, point)
        request.addfinalizer(lambda: run("umount", "--lazy", point, check=False))

    return mount


def as_user(directory, work):
    """The errno of `work` in a process of USER whose working directory is `directory`."""
    pid = os.fork()
    if pid == 0:
        code = 255
        try:
            os.chdir(directory)
            os.setgroups([])
            os.setresgid(USER, USER, USER)
            os.setresuid(USER, USER, USER)
            work()
            code = 0
        except OSError as error:
            code = error.errno
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def changes_around(a, name):
    """Makes changes on A that leave `name`, a directory, where it is. Yields after each."""
    for number, directory in enumerate([a.parent, a, a / name]):
        (directory / f"{a.name}.{number}").touch()
        yield
        (directory / f"{a.name}.{number}").unlink()
        yield

    for path in (a, a / name):
        path.chmod(0o775)
        yield
        os.chown(path, USER, USER)
        yield


def test_a_mount_on_a_directory_survives_changes_around_it(a, b, mount):
    (a / "point").mkdir()
    mount(b / "point", "-t", "tmpfs", "none")
    for _ in changes_around(a, "point"):
        assert os.path.ismount(b / "point")
        os.listdir(b)


def test_a_read_only_bind_mount_on_a_file_survives_a_write(a, b, mount):
    (a / "file").write_text("old")
    mount(b / "file", "--bind", "-o", "ro", b / "file")
    (a / "file").write_text("newer")
    assert (b / "file").read_text() == "newer"
    with pytest.raises(OSError) as caught:
        (b / "file").write_text("x")
    assert caught.value.errno == errno.EROFS


def test_the_working_directory_keeps_its_path(a, b, monkeypatch):
    (a / "home").mkdir()
    monkeypatch.chdir(b / "home")
    for _ in changes_around(a, "home"):
        os.listdir(b / "home")
        assert os.getcwd() == str(b / "home")


def test_overlayfs_layers_survive_changes_elsewhere(a, b, mount):
    for name in ("lower/sub", "upper", "work", "merged", "other"):
        (a / name).mkdir(parents=True)
    (a / "lower/sub/file").write_text("lower")
    layers = f"lowerdir={b}/lower,upperdir={b}/upper,workdir={b}/work"
    mount(b / "merged", "-t", "overlay", "-o", layers, "overlay")
    for number, _ in enumerate(changes_around(a, "other")):
        (b / f"merged/sub/{number}").write_text("upper")
        assert (b / "merged/sub/file").read_text() == "lower"


def test_a_cached_name_ends_when_the_change_returns(a, b, subtests):
    changes = {
        "unlink": lambda path: path.unlink(),
        "rename": lambda path: path.rename(path.with_name("moved")),
        "rename the parent": lambda path: path.parent.rename(path.parent.with_name("moved")),
    }
    for kind, change in changes.items():
        for seen_by in ("lookup", "listing", "create", "rename"):
            with subtests.test(change=kind, seen_by=seen_by):
                name = Path(f"{kind} {seen_by}/parent/file")
                (a / name).parent.mkdir(parents=True)
                if seen_by == "rename":
                    (b / name).with_name("first").touch()
                    (b / name).with_name("first").rename(b / name)
                else:
                    ((b if seen_by == "create" else a) / name).touch()
                if seen_by == "listing":
                    os.listdir((b / name).parent)
                # An open file stays valid, so only the name can fail.
                with open(b / name, "rb"):
                    change(a / name)
                    assert not (b / name).exists()


def test_a_name_appears_after_a_failed_lookup(a, b):
    for number in range(5):
        assert not (b / str(number)).exists()
        (a / str(number)).touch()
        assert (b / str(number)).exists()


def test_a_new_owner_can_chmod_at_once(a, b):
    for name, make in [("file", Path.touch), ("directory", Path.mkdir)]:
        make(a / name)
        (b / name).stat()
        os.chown(a / name, USER, USER)
        assert as_user(b, lambda name=name: os.chmod(name, 0o700)) == 0


def test_a_name_changes_while_its_directory_is_locked(cluster, a, b, c, pool):
    """B's kernel holds the directory's lock for a removal that waits for the frozen mount."""
    for name in ("dir", "links"):
        (a / name).mkdir()
    for name in ("blocked", "moved", "written"):
        (a / "dir" / name).write_text("old")
    os.link(a / "dir/blocked", a / "links/blocked")
    # A read waits for a lease, which a lookup may not get.
    (c / "links/blocked").read_text()
    os.listdir(c)
    # C may have leased more on its way. Recall that now, or A's changes would wait for the frozen mount too.
    for name in (".", "dir", "dir/moved", "dir/written"):
        os.utime(a / name)
    with cluster.frozen("third"):
        for name in ("moved", "written"):
            (b / "dir" / name).read_text()
            (b / "dir" / name).stat()
        removal = pool.submit((b / "dir/blocked").unlink)
        assert not wait([removal], 0.2).done
        pool.submit((a / "dir/written").write_text, "new").result(PROMPT)
        pool.submit((a / "dir/moved").rename, a / "elsewhere").result(PROMPT)
        exists = pool.submit((b / "dir/moved").exists)
        wait([exists], 0.2)
        assert not removal.done()
    assert not exists.result(PROMPT)

    removal.result(PROMPT)
    assert (b / "dir/written").read_text() == "new"


def test_mounts_that_remove_each_others_cached_names_do_not_deadlock(a, b, pool):
    for turn in range(5):
        (a / str(turn)).mkdir()
        names = [Path(f"{turn}/{number}") for number in range(8)]
        for name in names:
            (a / name).touch()
        for name in names:
            for top in (a, b):
                (top / name).stat()
        together = threading.Barrier(len(names), timeout=PROMPT)

        def remove(top, name, together=together):
            together.wait()
            (top / name).unlink()

        for removal in [pool.submit(remove, top, name) for top, name in zip([a, b] * 4, names, strict=True)]:
            removal.result(PROMPT)
        assert [name for name in names for top in (a, b) if (top / name).exists()] == []


def share(one, other):
    """Changes the directory in turns, on `other` last."""
    for _ in range(6):
        (one / "turn").touch()
        (other / "turn").unlink()


def test_a_shared_directory_needs_no_recall(cluster, b, c, pool):
    # A pause on a busy machine ends shared mode. Without shared mode, every attempt waits for the frozen
    # mount.
    for attempt in range(10):
        share(b, c)
        with cluster.frozen("third"):
            made = pool.submit((b / str(attempt)).mkdir)
            if wait([made], 1).done:
                made.result()
                return
        made.result(PROMPT)
    pytest.fail("every change waited for the frozen mount")


def test_a_shared_directory_shows_current_attributes_and_enforces_them(a, b):
    a.chmod(0o777)
    for turn in range(5):
        share(a, b)
        (a / f"sub{turn}").mkdir()
        seen = b.stat()
        true = a.stat()
        assert (seen.st_nlink, seen.st_mtime_ns) == (3 + turn, true.st_mtime_ns)
        for mode, code in [(0o755, errno.EACCES), (0o777, 0)]:
            share(a, b)
            a.chmod(mode)
            assert as_user(b, lambda turn=turn: Path(f"own{turn}").touch()) == code
