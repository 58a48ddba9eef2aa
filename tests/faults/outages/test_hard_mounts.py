"""The settings that dfs writes and ships make mounts hard. Nothing else waits for ever because of them."""

import os
import re
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.basics import wait_for
from harness.calls import create, read_file
from harness.faults import cut, pause
from namespaces import run

DEPLOY = Path(__file__).parents[3] / "deploy"
# The default timeout of 60 s, and time to report it.
TIMEOUT_SECONDS = 70


def join(cluster, role, *options):
    directory = cluster.work / f"joined-{role}"
    token = cluster.dfs("cluster", "token", "--role", role).stdout.split()[0]
    cluster.run("dfs", "cluster", "join", token, "--dir", directory, *options)
    return directory / "client.toml"


def test_new_masters_and_the_examples_choose_hard(cluster):
    cluster.start()
    first = cluster.work / "first"
    address = ["--advertise", cluster.address("admin")]
    cluster.run("dfs", "cluster", "init", "--dir", first, "--data", first / "data", *address)
    joined = join(cluster, "master", "--data", cluster.work / "second", *address)
    for path in (first / "client.toml", joined, DEPLOY / "client.toml"):
        assert tomllib.loads(path.read_text()).get("operation_timeout_s") == 0, path

    lines = re.findall(r"fuse\.dfs +(\S+)", (DEPLOY / "fstab.example").read_text())
    assert lines and all("hard" in options.split(",") for options in lines)


def test_only_a_hard_mount_waits_beyond_the_timeout(cluster):
    cluster.start()
    config = join(cluster, "client")
    hard = cluster.mount(f"config={config}")
    soft = cluster.mount(f"config={config}", "soft")
    stopping = cluster.mount(f"config={config}")
    [stop_limit] = re.findall(r"(?m)^TimeoutStopSec=(\d+)$", (DEPLOY / "dfs-mount@.service").read_text())

    actors = [mount.actor() for mount in (hard, hard, soft, stopping)]
    patient, killed, impatient, abandoned = actors
    files = [actor(create, f"file-{number}", b"before ") for number, actor in enumerate(actors)]

    # The master stays up, so that the command gets past its connection timeout.
    with ThreadPoolExecutor() as pool, pause(cluster.chunkds[0]), pause(cluster.chunkds[1]):
        end = time.monotonic() + TIMEOUT_SECONDS
        for actor, fd in zip(actors, files, strict=True):
            actor(os.write, fd, b"during")
            actor.begin(os.fsync, fd)
        command = pool.submit(cluster.run, "dfs", "--config", config, "put", __file__, "/put", check=False)

        assert not killed.has_returned(2)
        killed.kill(seconds=10)

        # It ends before systemd would kill it, and reports the data that it could not store.
        assert stopping.stop(int(stop_limit)) == 1
        with pytest.raises(OSError):
            abandoned.result()
        with pytest.raises(OSError, match="Input/output error|timed out"):
            impatient.result()
        assert command.result().returncode == 1
        assert not patient.has_returned(max(0, end - time.monotonic()))

    patient.result()
    assert impatient(read_file, "file-0") == b"before during"


def test_a_detached_hard_mount_stores_its_data_after_a_long_outage(cluster):
    cluster.start()
    mount = cluster.mount("hard")
    other = cluster.mount().actor()
    writer = mount.actor()
    log = writer(create, "log", b"before ")

    with cut(mount):
        writer(os.write, log, b"during")
        writer.kill()
        run("umount", "--internal-only", "--no-canonicalize", "--lazy", mount.path)
        wait_for("the mount is gone", lambda: "unmounted" in mount.log.read_text())
        time.sleep(TIMEOUT_SECONDS)
        mount.assert_running()

    assert mount.process.wait(60) == 0
    mount.process = None
    assert other(read_file, "log") == b"before during"
