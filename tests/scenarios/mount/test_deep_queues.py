"""Verified I/O at depth 16, through a takeover and a crash of the mount."""

import errno
import os
import subprocess

import pytest

from harness import calls
from harness.actor import Actor
from harness.basics import run, size, wait_for
from harness.local import LocalCluster

from . import aio
from .aio import PAGE

pytestmark = pytest.mark.needs("fio")
MIBS = size(256, 8)


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    return LocalCluster(module_sandbox, {"session_ttl_s": 7}).up("--chunkds", 1)


@pytest.fixture(scope="module")
def top(cluster):
    return cluster.mount("own", "hard,recover")


def fio(path, engine, *more):
    job = f"--name=job --size={MIBS}M --direct=1 --iodepth=16 --rw=randwrite --bssplit=4k/70:64k/28:2m/2"
    checks = "--verify=crc32c --verify_state_save=0"
    return ["fio", *job.split(), *checks.split(), f"--filename={path}", f"--ioengine={engine}", *more]


@pytest.mark.parametrize("engine", ["libaio", "io_uring"])
def test_a_takeover_loses_no_request(cluster, top, engine):
    if run(*fio(cluster.work / "probe", engine, "--direct=0", "--number_ios=1"), check=False).returncode:
        pytest.skip(f"this machine has no {engine}")

    with subprocess.Popen(fio(top / engine, engine, f"--rate={MIBS // 2}M")) as writer:
        wait_for("it writes", lambda: (top / engine).exists() and (top / engine).stat().st_blocks > 1)
        wait_for("a takeover", lambda: run("dfs-mount", "--takeover", top, check=False).returncode == 0)
        assert writer.wait(300) == 0
    run(*fio(cluster.top / engine, engine, "--verify_only"))


def test_a_loop_device_stores_what_it_is_given(cluster, top):
    run("truncate", "-s", f"{MIBS}M", top / "image")
    if run("losetup", "--find", check=False).returncode:
        pytest.skip("this machine has no loop devices")

    device = run("losetup", "--find", "--show", "--direct-io=on", top / "image").stdout.strip()
    try:
        run(*fio(device, "libaio"))
    finally:
        run("losetup", "--detach", device)
    run(*fio(cluster.top / "image", "libaio", "--verify_only"))


def test_a_crash_ends_waiting_requests_and_keeps_synced_writes(cluster, top):
    program = Actor({})
    synced = program(calls.create, top / "synced", bytes(PAGE), os.O_CREAT | os.O_DIRECT)
    waiting = program(calls.create, top / "waiting", bytes(PAGE), os.O_CREAT | os.O_DIRECT)
    program(aio.write, synced, b"s" * PAGE, 0, os.RWF_DSYNC)
    assert program(aio.reap) == [PAGE]

    with cluster.frozen("chunkd-1"):
        program(aio.write, waiting, b"w" * PAGE, 0, os.RWF_DSYNC)
        wait_for("it is buffered", lambda: program(os.pread, waiting, 1, 0) == b"w")
        cluster.kill("own")
    assert program(aio.reap) in ([-errno.ECONNABORTED], [-errno.EIO])

    wait_for("the mount has recovered", lambda: "recovered the mount" in cluster.log("own"))
    program(aio.read, synced, [0])
    assert program(aio.reap) == [b"s" * PAGE]
