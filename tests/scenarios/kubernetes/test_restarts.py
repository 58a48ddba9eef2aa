"""Restarts, upgrades and crashes of the driver's parts, under a pod that keeps a file open."""

import contextlib
import fcntl
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.basics import MIB, size, wait_for
from harness.calls import write_synced

from .csi import code
from .driver import Driver


@pytest.fixture
def driver(sandbox):
    return Driver(sandbox)


@pytest.fixture
def pod(driver):
    return driver.publish(driver.controller.create("volume", 100 * MIB))


@contextlib.contextmanager
def writing(path):
    """Appends numbers under a lock. At the end the file must have each of them once."""
    stop = threading.Event()

    def write():
        count = 0
        with path.open("ab", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            while not stop.wait(0.02):
                file.write(b"%d\n" % count)
                count += 1
            os.fsync(file.fileno())
        return count

    with ThreadPoolExecutor(1) as pool:
        written = pool.submit(write)
        try:
            wait_for("the writer runs", lambda: path.exists() and path.stat().st_size)
            yield
        finally:
            stop.set()
    assert [int(line) for line in path.read_text().split()] == list(range(written.result()))


def test_a_writer_notices_neither_kills_of_the_plugin_nor_an_upgrade(driver, pod):
    with writing(pod / "log"):
        for _ in range(size(10, 3)):
            driver.kill("plugin")
            driver.start_plugin()

        driver.start_mounter("upgraded")
        driver.kill("mounter")

        # A rollback: the mounter that stops hands back to the one that is left.
        driver.start_mounter("withdrawn")
        driver.processes["withdrawn"].terminate()
        assert driver.processes["withdrawn"].wait(120) == 0
    driver.unpublish("volume", pod)
    wait_for("the mount's processes end", lambda: driver.members("upgraded", "-r", "R,S,D") == [driver.processes["upgraded"].pid])


def test_a_mount_outlasts_its_process_and_its_container(driver, pod):
    def holders():
        return [socket for pid in driver.members("plugin") for socket in Path("/run/dfs-mount").glob(f"*.holder-{pid}")]

    write_synced(pod / "file", b"synced")
    wait_for("the plugin holds the mount", holders)
    (mount,) = driver.members("mounter", "-x", "dfs-mount")
    os.kill(mount, signal.SIGKILL)
    wait_for("it has recovered", lambda: "recovered the mount" in (driver.logs / "mounter.log").read_text())

    driver.kill("mounter")
    driver.start_mounter("restarted")
    assert (pod / "file").read_bytes() == b"synced"
    write_synced(pod / "next", b"data")


def test_a_kill_of_the_controller_leaves_no_partial_clone_and_an_undoable_deletion(driver, pod):
    top = driver.cluster.top / "kubernetes"
    files = 2000
    for number in range(files):
        (pod / str(number)).touch()
    driver.unpublish("volume", pod)

    with ThreadPoolExecutor(1) as pool:
        cloning = pool.submit(code, driver.controller.create, "clone", 100 * MIB, source={"volume": {"id": "volume"}})
        wait_for("the clone has begun", (top / "volumes/clone/data/0").exists, interval=0.01)
        driver.controller.call("DeleteVolume", volume="volume")
        wait_for("the removal has begun", lambda: not (top / "volumes/volume/volume.json").exists(), interval=0.01)
        driver.kill("controller")

    driver.start_controller()
    if cloning.result() == "OK":
        # A stall of this process has let the clone finish.
        driver.delete("clone")
    wait_for("both are gone", lambda: os.listdir(top / "volumes") == os.listdir(top / "deleting") == [])
    driver.cluster.dfs("trash", "restore", "/kubernetes/volumes/volume")
    wait_for("it can be mounted", lambda: code(driver.publish, "volume") == "OK")
    assert len(os.listdir(pod)) == files


def test_no_pod_gets_a_dead_mount(driver, pod):
    driver.kill("plugin")
    driver.kill("mounter")
    driver.start_plugin()
    assert code(driver.publish, "volume", "next") == "UNAVAILABLE"

    driver.start_mounter("restarted")
    wait_for("it is mounted again", lambda: code(driver.publish, "volume") == "OK")
    write_synced(pod / "file", b"data")


def test_a_revoked_volume_does_not_stop_an_upgrade(driver, pod):
    driver.delete("volume")
    driver.start_mounter("upgraded")
    driver.kill("mounter")
    driver.unpublish("volume", pod)
    assert not pod.exists()


def test_a_volume_that_is_not_mounted_follows_a_new_authority(driver):
    stored = driver.cluster.top / "kubernetes/credentials" / driver.controller.create("idle", MIB)
    before = stored.read_text()
    driver.cluster.dfs("access", "rotate-ca")
    driver.cluster.dfs("access", "renew")
    wait_for("its credential is renewed", lambda: len(stored.read_text()) > len(before))
    write_synced(driver.publish("idle") / "file", b"data")
    assert driver.staged_credential("idle").count("BEGIN CERTIFICATE") == 4
