"""Reads beside another mount that keeps changing the file's size."""

import fcntl
import itertools
import os
import random
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from harness import calls
from harness.basics import run, size, wait_for
from harness.local import frozen
from harness.loopback import Cluster

ROUNDS = size(400, 60)
# Between two rounds of the writer. Its time slice then ends, so that the lease changes hands often.
PAUSE = 0.004
LONGEST = 30000
# As before Linux 6.6.
CACHED = "noatime,cache=kernel"
READERS = {
    "root": {},
    "cached": {"options": CACHED},
    # Its helper must use a path.
    "confined": {"options": CACHED, "wrapper": ["setpriv", "--bounding-set=-dac_read_search"]},
}


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    cluster = Cluster(module_sandbox, chunkds=1, settings={"replicas": 1}).up()
    cluster.mount("writer")
    return cluster


@pytest.fixture(scope="module", params=READERS)
def reader(cluster, request):
    return cluster.mount(request.param, **READERS[request.param])


@pytest.fixture
def written(cluster, request):
    path = cluster.place("writer") / request.node.name
    path.write_bytes(b"y")
    return path


def repeat_beside(write, *calls):
    """Repeats each call in a thread of its own, until `write` and all of them have had their rounds."""
    counts = [0] * (1 + len(calls))
    done = threading.Event()

    def repeat(index, call):
        try:
            while min(counts) < ROUNDS and not done.is_set():
                call()
                counts[index] += 1
                time.sleep(PAUSE if index == 0 else random.random() * PAUSE)
        finally:
            done.set()

    with ThreadPoolExecutor(len(counts)) as pool:
        list(pool.map(repeat, range(len(counts)), [write, *calls]))


@pytest.mark.parametrize("beside", ["nothing", "a local writer"])
def test_a_read_reaches_every_append_that_has_returned(reader, written, beside):
    end = 1
    with open(written, "ab", buffering=0) as log, open(reader / written.name, "r+b", buffering=0) as file:

        def append():
            nonlocal end
            end += log.write(b"y" * 10)

        def read():
            known = end
            if random.random() < 0.5:
                assert os.pread(file.fileno(), 1, known - 1) == b"y"
            else:
                assert file.seek(0, os.SEEK_END) >= known

        def overwrite():
            os.pwrite(file.fileno(), b"y", 0)

        repeat_beside(append, read, *([] if beside == "nothing" else [overwrite]))


@pytest.mark.parametrize("how", ["by name", "all", "a part"])
def test_a_file_that_is_being_rewritten_shows_no_zeroes(reader, written, how):
    path = reader / written.name

    def rewrite():
        written.write_bytes(b"y" * random.randrange(1, LONGEST))

    def check(data):
        assert data.count(0) == 0

    if how == "by name":
        repeat_beside(rewrite, lambda: check(path.read_bytes()))
        return

    with open(path, "rb") as file:

        def read():
            length, offset = (LONGEST, 0) if how == "all" else (1000, random.randrange(LONGEST // 2))
            check(os.pread(file.fileno(), length, offset))

        repeat_beside(rewrite, read)


def test_a_slow_stat_does_not_zero_what_others_read(reader, written):
    """A thread that receives a size zeroes the rest of the last page whenever it next runs."""
    path = reader / written.name

    def rewrite():
        written.write_bytes(b"y" * random.randrange(1, 8000))
        time.sleep(3 * PAUSE * random.random())

    with open(path, "rb") as file:

        def stat():
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), 10)
            os.fstat(file.fileno())

        def read_start():
            assert os.pread(file.fileno(), 1000, 0).count(0) == 0

        def read_by_name():
            assert path.read_bytes().count(0) == 0

        repeat_beside(rewrite, stat, stat, read_start, read_by_name, read_by_name)


@pytest.mark.parametrize("opened", ["before", "with O_DIRECT", "meanwhile"])
def test_a_read_of_a_truncated_file_does_not_zero_a_local_write(reader, written, opened):
    path = reader / written.name
    flags = {"before": os.O_RDWR, "with O_DIRECT": os.O_RDWR | os.O_DIRECT, "meanwhile": os.O_RDONLY}
    with ThreadPoolExecutor(1) as pool:
        for _ in range(ROUNDS):
            path.write_bytes(b"y" * 3000)
            with open(os.open(path, flags[opened]), "rb", buffering=0) as file:
                fcntl.fcntl(file, fcntl.F_SETFL, 0)
                os.truncate(written, 100)
                read = pool.submit(os.pread, file.fileno(), 50, 0)
                time.sleep(random.random() * PAUSE)

                writer = os.open(path, os.O_WRONLY) if opened == "meanwhile" else os.dup(file.fileno())
                os.pwrite(writer, b"x" * 500, 100)
                os.close(writer)
                assert read.result() == b"y" * 50

            assert written.read_bytes() == b"y" * 100 + b"x" * 500


@pytest.mark.parametrize("call", ["ftruncate", "fallocate"])
def test_a_local_resize_in_progress_does_not_hide_an_append_from_stat(cluster, written, call):
    path = cluster.mount(f"resizer-{call}") / written.name
    holder = cluster.mount(f"holder-{call}")
    resizes = {"ftruncate": lambda fd: os.ftruncate(fd, 200), "fallocate": lambda fd: os.posix_fallocate(fd, 0, 200)}

    with open(os.open(path, os.O_WRONLY), "wb") as file, ThreadPoolExecutor(1) as pool:
        calls.write_synced(written, b"y" * 100)
        assert (holder / written.name).read_bytes() == b"y" * 100

        # The resize waits for that mount's lease.
        with frozen(cluster.processes[holder.name].pid):
            resize = pool.submit(resizes[call], file.fileno())
            with pytest.raises(TimeoutError):
                resize.result(0.3)
            assert os.fstat(file.fileno()).st_size in (100, 200)

        resize.result(60)


def test_a_local_write_does_not_hide_a_truncation_for_good(cluster, written):
    top = cluster.mount("remote", options=CACHED, settings={"local_reads": False})
    end = LONGEST - 100
    calls.write_synced(written, b"y" * LONGEST)

    with open(top / written.name, "r+b", buffering=0) as file, ThreadPoolExecutor(2) as pool:

        def read_end():
            return os.pread(file.fileno(), 50, end - 1)

        os.truncate(written, end)
        os.pwrite(file.fileno(), b"y", 0)
        with frozen(cluster.processes["chunkd-1"].pid):
            read = pool.submit(read_end)
            with pytest.raises(TimeoutError):
                read.result(0.3)

            # It makes the kernel ignore the end that the read shows.
            pool.submit(os.pwrite, file.fileno(), b"y", 0).result(30)

        read.result()
        wait_for("a read stops at the end", lambda: read_end() == b"y", 10)

    assert written.read_bytes() == b"y" * end


def test_an_append_and_a_read_of_its_page_do_not_stall_each_other(cluster, written):
    path = cluster.mount("appender", options=CACHED) / written.name
    holder = cluster.mount("holder")

    with open(path, "rb") as file, open(path, "ab", buffering=0) as log, ThreadPoolExecutor(2) as pool:
        calls.write_synced(written, b"z")
        assert (holder / written.name).read_bytes() == b"z"
        os.fstat(file.fileno())

        # The append waits for that mount's lease, and the read locks the page meanwhile.
        with frozen(cluster.processes["holder"].pid):
            append = pool.submit(log.write, b"y" * 61)
            with pytest.raises(TimeoutError):
                append.result(0.2)
            read = pool.submit(os.pread, file.fileno(), 100, 0)
            wait([read], 0.2)

        assert append.result() == 61
        assert read.result() in (b"z", b"z" + b"y" * 61)

    assert "attributes timed out" not in cluster.log("appender")


def test_a_rotation_elsewhere_stalls_no_appender_and_no_follower(cluster, written):
    path = cluster.mount("follower", options=CACHED) / written.name
    tail = subprocess.Popen(["tail", "-s", "0.01", "-f", path], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    done = threading.Event()

    def append():
        with open(path, "ab", buffering=0) as log:
            while not done.wait(0.0005):
                log.write(b"y" * 61)

    with ThreadPoolExecutor(1) as pool:
        appends = pool.submit(append)
        try:
            for _ in range(size(200, 60)):
                time.sleep(0.2)
                run("cp", written, f"{written}.1")
                run("truncate", "-s", "0", written)
        finally:
            done.set()
            tail.terminate()

    appends.result()
    assert b"file truncated" in tail.communicate(timeout=60)[1]
    assert "attributes timed out" not in cluster.log("follower")


@pytest.mark.parametrize("call", ["truncate", "open"])
def test_a_truncation_on_the_same_mount_shows_no_zeroes(cluster, reader, written, call):
    path = reader / written.name

    def rotate():
        with open(path, "ab", buffering=0) as log:
            log.write(b"y" * 360)
            if random.random() < 0.5:
                os.fsync(log.fileno())
            time.sleep(random.random() * PAUSE)
        if call == "truncate":
            os.truncate(path, 0)
        else:
            os.close(os.open(path, os.O_RDWR | os.O_TRUNC))

    def read():
        with open(path, "rb", buffering=0) as log:
            # So that each read reaches the mount.
            for _ in range(50):
                os.posix_fadvise(log.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                assert os.pread(log.fileno(), 100, 0).count(0) == 0

    logged = len(cluster.log(reader.name))
    repeat_beside(rotate, read)
    assert "attributes timed out" not in cluster.log(reader.name)[logged:]


def test_emptying_a_log_beside_its_appender_stores_no_zeroes(reader, written):
    """The kernel lets appends continue during an open with O_TRUNC, as in `: > log`."""
    path = reader / written.name

    def empty():
        os.close(os.open(path, os.O_WRONLY | os.O_TRUNC))
        assert os.pread(stored.fileno(), LONGEST, 0).count(0) == 0

    def open_directly(name, flags):
        return os.open(name, flags | os.O_DIRECT)

    with open(path, "ab", buffering=0) as log, open(written, "rb", opener=open_directly) as stored:
        repeat_beside(empty, lambda: log.write(b"y" * 36))


@pytest.mark.parametrize("cache", ["exact", "kernel"])
def test_takeovers_show_no_zeroes(cluster, written, cache):
    top = cluster.mount(cache, options=f"noatime,cache={cache}")

    def take_over():
        for _ in range(size(40, 8)):
            cluster.take_over(cache)

    def rewrite():
        written.write_bytes(b"y" * random.randrange(1, LONGEST))

    with open(top / written.name, "rb") as file, ThreadPoolExecutor(1) as pool:

        def read():
            assert os.pread(file.fileno(), LONGEST, 0).count(0) == 0
            assert os.pread(file.fileno(), 1000, 0).count(0) == 0

        takeovers = pool.submit(take_over)
        while not takeovers.done():
            repeat_beside(rewrite, read)
        takeovers.result()


def test_a_local_writer_does_not_hide_a_new_mode(reader, written):
    """The writer does not extend the file, during which the kernel would store no attributes at all."""
    path = reader / written.name
    modes = itertools.cycle([0o755, 0o644])

    def change_mode():
        mode = next(modes)
        written.chmod(mode)
        assert os.access(path, os.X_OK) == (mode == 0o755)

    with open(path, "r+b", buffering=0) as file:
        repeat_beside(change_mode, lambda: os.pwrite(file.fileno(), b"y", 0))


def mount_with_slow_helpers(cluster, delay):
    """Returns the mount, and the file in which its helpers appear."""
    trace = cluster.home / f"helper-{delay}.trace"
    inject = ["--trace=open_by_handle_at", f"--inject=open_by_handle_at:delay_enter={delay}"]
    wrapper = ["strace", "-Df", "--seccomp-bpf", "-o", trace, *inject]
    return cluster.mount(f"slow-{delay}", options=CACHED, wrapper=wrapper), trace


@pytest.mark.needs("strace")
def test_a_permission_check_waits_for_a_slow_helper(cluster, written):
    """As on an overloaded machine."""
    reader, trace = mount_with_slow_helpers(cluster, "3s")
    written.chmod(0o755)

    with open(reader / written.name, "r+b", buffering=0) as file, ThreadPoolExecutor(1) as pool:
        written.chmod(0o644)
        # A lookup of the name would store the mode too.
        is_executable = pool.submit(os.access, f"/proc/self/fd/{file.fileno()}", os.X_OK)
        wait_for("the helper has started", lambda: "open_by_handle_at" in trace.read_text())

        # It makes the kernel discard the reply to the check.
        os.pwrite(file.fileno(), b"y", 0)
        assert not is_executable.result()


@pytest.fixture(scope="module")
def slow_reader(cluster):
    return mount_with_slow_helpers(cluster, "700ms")


@pytest.mark.needs("strace")
@pytest.mark.parametrize("call", ["read", "read of a part", "seek"])
def test_a_slow_helper_succeeds_beside_a_busy_writer(slow_reader, written, call):
    """The helper needs longer than a pin defers the writer's recall."""
    reader, trace = slow_reader
    earlier_helpers = trace.read_text().count("open_by_handle_at(")
    written.write_bytes(b"y" * LONGEST)
    done = threading.Event()

    def overwrite():
        with open(written, "r+b", buffering=0) as file:
            while not done.wait(PAUSE):
                os.pwrite(file.fileno(), b"y", 0)

    with open(reader / written.name, "rb") as file, ThreadPoolExecutor(1) as pool:
        os.truncate(written, 100)
        writes = pool.submit(overwrite)
        try:
            if call == "seek":
                assert file.seek(0, os.SEEK_END) == 100
            elif call == "read":
                assert os.pread(file.fileno(), LONGEST, 0) == b"y" * 100
            else:
                assert os.pread(file.fileno(), 1000, LONGEST // 2) == b""
        finally:
            done.set()

    writes.result()
    assert trace.read_text().count("open_by_handle_at(") > earlier_helpers
