"""The measured operations, all through a site's mount."""

import contextlib
import multiprocessing
import os
import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event

from harness.calls import sync, write_synced

from .site import timed

PROCESSES = 4
FILES_PER_DIRECTORY = 250


def rate(work, items):
    """Items a second."""
    forking = multiprocessing.get_context("fork")
    with forking.Pool(PROCESSES, signal.signal, (signal.SIGTERM, signal.SIG_DFL)) as pool:
        return len(items) / timed(pool.map, work, items)


def fill(directory):
    directory.mkdir()
    for number in range(FILES_PER_DIRECTORY):
        (directory / f"{os.urandom(6).hex()}-{number}.dat").write_bytes(bytes(1024))
    sync(directory)


def create(site, files):
    """Files a second, in new directories all over the namespace."""
    parents = random.choices(site.samples, k=files // FILES_PER_DIRECTORY)
    directories = [site.top / parent[0] / os.urandom(8).hex() for parent in parents]
    return rate(fill, directories) * FILES_PER_DIRECTORY


def look_up(site, count):
    """Lookups a second, each in another directory.

    The directories are resolved first. Otherwise a path in the larger namespace would take more lookups.
    """
    chosen = random.sample(site.samples, min(count, len(site.samples)))
    rate(os.stat, [f"{site.top}/{directory}" for directory, *_ in chosen])
    return rate(os.stat, [f"{site.top}/{directory}{random.choice(names)}" for directory, *names in chosen])


def miss(directory, count):
    """Lookups a second of names that do not exist."""
    return rate(os.path.exists, [f"{directory}/{os.urandom(8).hex()}" for _ in range(count)])


@contextlib.contextmanager
def load(site, pause):
    """Creates and syncs files meanwhile. Yields the list of their durations."""
    directory = site.top / os.urandom(8).hex()
    directory.mkdir()
    durations = []
    ended = Event()

    def write():
        while not (ended.is_set() and durations):
            durations.append(timed(write_synced, directory / str(len(durations)), bytes(1024)))
            time.sleep(pause)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield durations
        finally:
            ended.set()
        writer.result()
