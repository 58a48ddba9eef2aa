"""Processes that repeat a step for a while, and the numbers that they share outside dfs."""

import ctypes
import mmap
import multiprocessing
import os
import random
import time
import traceback

from harness.libc import LIBC

FORK = multiprocessing.get_context("fork")
# For the step in progress at the end.
GRACE = 120


def numbers(count):
    return FORK.RawArray(ctypes.c_int64, count)


def pause(longest):
    time.sleep(random.random() * longest)


def map_beyond_end(fd, length, protection=mmap.PROT_READ | mmap.PROT_WRITE):
    """A shared mapping that may be longer than the file, which Python's own refuses."""
    prototype = ctypes.CFUNCTYPE(ctypes.c_ssize_t, *[ctypes.c_long] * 6)
    address = prototype(("mmap", LIBC))(0, length, protection, mmap.MAP_SHARED, fd, 0)
    assert address != -1
    return memoryview((ctypes.c_char * length).from_address(address)).cast("B")


def run_all(workers, seconds):
    """Each worker is a generator that yields after a step. Returns the steps and the failures, by name."""
    stop = FORK.RawValue(ctypes.c_bool)
    steps = numbers(len(workers))
    failures = FORK.SimpleQueue()

    def work(index, name, worker):
        random.seed()
        try:
            for _ in worker:
                steps[index] += 1
                if stop.value:
                    break
        except Exception:
            failures.put((name, traceback.format_exc(limit=-2)[-600:]))
        os._exit(0)

    processes = {
        name: FORK.Process(target=work, args=(index, name, worker), daemon=True)
        for index, (name, worker) in enumerate(workers.items())
    }
    for process in processes.values():
        process.start()

    # On a busy machine, each worker still gets its turns.
    end = time.monotonic() + seconds
    while all(process.is_alive() for process in processes.values()):
        if time.monotonic() > (end if min(steps) >= 5 else end + GRACE):
            break
        time.sleep(0.1)

    stop.value = True
    deadline = time.monotonic() + GRACE
    failed = {}
    for name, process in processes.items():
        process.join(max(0, deadline - time.monotonic()))
        if process.exitcode != 0:
            failed[name] = f"exit status {process.exitcode}"
            process.kill()

    while not failures.empty():
        failed.update([failures.get()])
    return dict(zip(workers, steps, strict=True)), failed
