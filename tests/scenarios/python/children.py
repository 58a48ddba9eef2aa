"""What the tests run in interpreters of their own: `children.py FUNCTION ARGUMENT...`. It needs only fsspec."""

import errno
import multiprocessing
import os
import pickle
import random
import signal
import sys
import threading
import traceback
import warnings
from concurrent.futures import ThreadPoolExecutor

import fsspec

MIB = 1 << 20
# A process that hangs ends by itself after this many seconds.
HUNG = 60
left_open = []


def say(word):
    print(word, flush=True)


def pause(word):
    """Waits until the test resumes this process."""
    say(word)
    sys.stdin.readline()


def errno_of(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return error.errno
    return None


def in_fork(work):
    """The child exits as a program does, with `atexit` and the finalizers of what it has inherited."""
    pid = os.fork()
    if pid == 0:
        signal.alarm(HUNG)
        try:
            work()
        except Exception:
            traceback.print_exc()
            os._exit(1)
        sys.exit()
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0


def exchange_encrypted(local):
    """`local` has the files that the mount has written to the cluster's root."""
    fs = fsspec.filesystem("dfs")
    expected = fsspec.filesystem("file").cat(f"{local}/*")
    assert expected

    for path, data in expected.items():
        name = os.path.basename(path)
        assert fs.cat(name) == data, name
        assert fs.cat_ranges([name] * 2, [4097, -5], [70_001, None]) == [data[4097:70_001], data[-5:]], name
        fs.pipe(f"/back/{name}", data)


def exit_without_closing(top):
    fs = fsspec.filesystem("dfs")
    left_open.extend([fs.open(f"{top}/binary", "wb"), fs.open(f"{top}/text", "w"), fs.open(f"{top}/unseen", "wb", autocommit=False)])
    for file, data in zip(left_open, (b"binary", "text", b"unseen"), strict=True):
        file.write(data)


def die_after_closing(top):
    fs = fsspec.filesystem("dfs")
    with fs.open(f"{top}/closed", "wb") as file:
        file.write(b"closed" * MIB)

    fs.pipe(f"{top}/piped", b"piped")
    fs.mv(f"{top}/piped", f"{top}/moved")
    os.kill(os.getpid(), signal.SIGKILL)


def be_interrupted(top):
    # A shell ignores SIGINT for a background job, and Python then installs no handler.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    fs = fsspec.filesystem("dfs")
    watch = fs.watch(top)

    for call in (lambda: next(watch), lambda: fs.cat(f"{top}/file"), lambda: fs.pipe(f"{top}/new", b"new")):
        pause("ready")
        try:
            say("calling")
            call()
        except KeyboardInterrupt:
            say("interrupted")

    pause("ready")
    assert fs.cat(f"{top}/file") == b"data"
    fs.mkdir(f"{top}/later")
    assert any(change.path == f"{top}/later" for change in watch)


def use_pickled(path):
    with open(path, "rb") as file:
        fs, reader = pickle.load(file)
    assert reader.read() == b"456789"
    assert fs.cat(reader.path) == b"0123456789"


def work_until_killed(top, mode):
    fs = fsspec.filesystem("dfs")
    assert fs.cat(f"{top}/read") == b"data"
    with fs.open(f"{top}/opened") as file:
        assert file.read() == b"data"

    fs.pipe(f"{top}/piped", b"data")
    fs.write_text(f"{top}/written", "data")
    fs.mkdir(f"{top}/made")
    assert not fs.exists(f"{top}/absent")
    assert len(fs.ls(top)) == len(fs.find(top)) + 1

    with fs.open(f"{top}/held", mode) as held:
        if held.writable():
            held.write(b"more")
            held.flush()
        else:
            held.read()
        pause("holding")


def act_as_ordinary_user(top):
    fs = fsspec.filesystem("dfs")
    fs.pipe(f"{top}/home/mine", b"mine")
    assert fs.cat(f"{top}/public") == b"public"

    fs.symlink("../private", f"{top}/home/link")
    for path in (f"{top}/private", f"{top}/home/link", f"{top}/closed/file"):
        assert errno_of(fs.cat, path) == errno.EACCES, path
        assert errno_of(fs.open, path) == errno.EACCES, path
        assert errno_of(fs.cp_file, path, f"{top}/home/copy") == errno.EACCES, path
        assert isinstance(fs.cat_ranges([path], 0, 1)[0], PermissionError), path

    assert errno_of(fs.ls, f"{top}/closed") == errno.EACCES
    assert errno_of(fs.exists, f"{top}/closed/file") == errno.EACCES
    assert errno_of(fs.find, top) == errno.EACCES
    assert fs.glob(f"{top}/*/?i?e") == [f"{top}/home/mine"]

    assert errno_of(fs.pipe, f"{top}/public", b"") == errno.EACCES
    assert errno_of(fs.rm, f"{top}/public") == errno.EACCES
    assert errno_of(fs.chmod, f"{top}/private", 0o644) == errno.EPERM
    in_fork(lambda: fs.pipe(f"{top}/home/forked", fs.cat(f"{top}/public")))


def fork_beside_busy_threads(top, forks):
    fs = fsspec.filesystem("dfs")
    data = random.Random(1).randbytes(200_000)
    fs.pipe(f"{top}/shared", data)
    is_over = threading.Event()

    def read():
        assert fs.cat_ranges([f"{top}/shared"] * 4, None, None) == [data] * 4

    def write():
        fs.pipe(f"{top}/of-{os.getpid()}", data)
        with fs.open(f"{top}/of-{os.getpid()}") as file:
            assert file.read() == data

    def repeat(work):
        while not is_over.is_set():
            work()

    # Not a pool's threads: a child would wait for those at its exit.
    threads = [threading.Thread(target=repeat, args=(work,), daemon=True) for work in (read, write, lambda: fs.ls(top))]
    for thread in threads:
        thread.start()

    for _ in range(int(forks)):
        in_fork(lambda: (read(), write()))
    in_fork(lambda: (read(), in_fork(write), read()))

    assert all(thread.is_alive() for thread in threads)
    is_over.set()
    for thread in threads:
        thread.join()


def inherit_files(top):
    fs = fsspec.filesystem("dfs")
    data = random.Random(1).randbytes(MIB)
    fs.pipe(f"{top}/read", data)
    reader = fs.open(f"{top}/read")
    assert reader.read(10) == data[:10]
    fs.mv(f"{top}/read", f"{top}/renamed")

    log = fs.open(f"{top}/log", "ab")
    text = fs.open(f"{top}/text", "a")
    unseen = fs.open(f"{top}/unseen", "wb", autocommit=False)
    watch = fs.watch(top)

    # One part is in the library's buffer, and one in Python's.
    log.write(b"flushed ")
    log.flush()
    log.write(b"buffered ")
    text.write("before ")
    unseen.write(b"before ")

    def use_them():
        assert reader.read() == data[10:]
        assert log.closed and text.closed and unseen.closed
        assert errno_of(watch.poll, 0) == errno.EBADF
        unseen.discard()

    pause("open")
    in_fork(use_them)
    in_fork(lambda: None)
    pause("forked")

    assert reader.read() == data[10:]
    log.write(b"after")
    text.write("after")
    unseen.write(b"after")
    log.close()
    text.close()
    unseen.commit()

    fs.mkdir(f"{top}/later")
    assert any(change.path == f"{top}/later" for change in watch)


def use_a_pool(top, method):
    fs = fsspec.filesystem("dfs")
    files = {f"{top}/{number}": bytes([number]) * 1000 for number in range(8)}
    fs.pipe(files)

    with multiprocessing.get_context(method).Pool(2) as pool:
        assert pool.map(fs.cat_file, files, chunksize=1) == list(files.values())
        pool.close()
        pool.join()

    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(fs.cat_file, files)) == list(files.values())


def flush_in_worker(top):
    def log():
        left_open.append(fsspec.filesystem("dfs").open(f"{top}/log", "wb"))
        left_open[-1].write(b"flushed")
        left_open[-1].flush()

    worker = multiprocessing.get_context("fork").Process(target=log)
    worker.start()
    worker.join(HUNG)
    assert worker.exitcode == 0


def fork_in_a_transaction(top):
    def write():
        fs.pipe(f"{top}/piped", b"piped")
        fs.write_text(f"{top}/opened", "opened")

    fs = fsspec.filesystem("dfs")
    with fs.transaction:
        fs.pipe(f"{top}/parent", b"parent")
        worker = multiprocessing.get_context("fork").Process(target=write)
        worker.start()
        worker.join(HUNG)
        assert worker.exitcode == 0
        assert not fs.exists(f"{top}/parent")


if __name__ == "__main__":
    # From 3.12 on, Python warns of each fork in a process with threads.
    warnings.filterwarnings("ignore", ".*fork", DeprecationWarning)
    globals()[sys.argv[1]](*sys.argv[2:])
