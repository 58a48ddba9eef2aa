"""A request that waits for the master's disk delays no other."""

import os
import random
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from harness.basics import run
from harness.calls import sync
from harness.loopback import Cluster

FILES = 600
NAME = "user.large"


def value_of(file):
    return random.Random(file.name).randbytes(8000)


def is_overtaken(cluster, cold_call, file, other_calls):
    """Holds the disk read of the file's value during `other_calls`. False: `cold_call` did not need that read."""
    trap = cluster.home / "trap"
    held = cluster.home / "held"
    file.stat()
    with ThreadPoolExecutor() as pool:
        try:
            trap.write_bytes(value_of(file)[:32])
            cold = pool.submit(cold_call, file)
            if wait([cold], timeout=0.5).done or not held.exists():
                return False
            pool.submit(other_calls).result(timeout=8)
            return not cold.done()
        finally:
            trap.unlink(missing_ok=True)
            held.unlink(missing_ok=True)


@pytest.mark.needs("cc")
@pytest.mark.parametrize("engine", ["sled", "fjall"])
def test_requests_pass_one_that_waits_for_the_disk(sandbox, engine):
    cluster = Cluster(sandbox, 1, 1, {"replicas": 1, "state_cache": "1MiB", "state_engine": engine}).up()
    top = cluster.mount()
    (top / "other").mkdir()
    for number in range(FILES):
        file = top / str(number)
        os.mknod(file)
        os.setxattr(file, NAME, value_of(file))
    cluster.stop("mount")

    shim = cluster.home / "cold_disk.so"
    run("cc", "-shared", "-fPIC", "-Wall", "-Werror", "-o", shim, Path(__file__).with_name("cold_disk.c"))
    cluster.variables["master-1"] = {
        "LD_PRELOAD": shim,
        "STORE": cluster.data("master-1").resolve() / "state-",
        "TRAP": cluster.home / "trap",
        "HELD": cluster.home / "held",
        "TOKIO_WORKER_THREADS": 1,
    }
    cluster.restart("master-1")
    top = cluster.mount()
    other = cluster.mount("second") / "other"
    files = (top / str(number * 37 % FILES) for number in range(FILES))

    def other_calls():
        name = os.urandom(8).hex()
        (other / name).mkdir()
        sync(other)
        assert not (top / name).exists()

    for cold_call in (lambda file: os.getxattr(file, NAME), lambda file: os.removexattr(file, NAME)):
        # The master learns that reads are cold.
        for _ in range(5):
            cold_call(next(files))
            other_calls()
        assert any(is_overtaken(cluster, cold_call, next(files), other_calls) for _ in range(20))
