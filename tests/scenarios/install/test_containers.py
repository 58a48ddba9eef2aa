"""The container image and the Compose file, with the commands of the install page."""

import json
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.basics import ROOT, wait_for

from .shell import BASE, sh, shell_in

pytestmark = pytest.mark.needs("podman-compose")

SERVERS = [f"dfs_{role}-{number}_1" for role in ("master", "chunkd") for number in (1, 2, 3)]
WRITER = """
    for ((n = 0; SECONDS < 300; n++)); do
        [[ ! -e /stop ]] || break
        head -c 300000 /dev/urandom >/expected/$n
        dd if=/expected/$n of=/mnt/dfs/files/$n bs=1M conv=fsync status=none; sleep 0.05
    done"""
client = shell_in("dfs_client_1")


def is_healthy(name):
    return sh(f"podman healthcheck run {name}", check=False) is not None


def up():
    sh("podman-compose -p dfs -f deploy/compose.yaml up -d")
    for name in [*SERVERS, "dfs_client_1"]:
        wait_for(f"{name} is healthy", lambda name=name: is_healthy(name))
    wait_for("the client has mounted", lambda: client("mountpoint /mnt/dfs", check=False))
    sh("podman exec dfs_client_1 dfs status")


def await_writes(writer):
    wanted = int(client("ls /expected | wc -l")) + 20
    wait_for("the writer goes on", lambda: writer.done() or int(client("ls /expected | wc -l")) >= wanted)
    assert not writer.done(), writer.result()


@pytest.fixture(scope="module")
def image(work):
    sh(f"scripts/package --out {work}/target/package; cp -R deploy {work}", cwd=ROOT)
    os.chdir(work)
    build = (
        "podman build -t localhost/dfs --build-arg BASE=debian:bookworm-slim "
        "-f deploy/Containerfile target/package/dfs"
    )
    sh(build, fill={"debian:bookworm-slim": BASE})


@pytest.fixture
def pool():
    with ThreadPoolExecutor(1) as pool:
        yield pool


def test_the_cluster_is_secure_and_unhealthy_without_a_majority(image, podman):
    up()
    status = json.loads(client("dfs status --json"))
    assert (status["authentication"], len(status["masters"]), len(status["nodes"])) == ("required", 3, 3), (
        status
    )
    assert {shell_in(name)("stat -c %u /proc/1") for name in SERVERS} == {"7100"}
    assert shell_in("dfs_chunkd-1_1")("ls /etc/dfs/keys") == ""

    sh("podman stop --time 0 dfs_master-1_1 dfs_master-2_1")
    wait_for("the client is unhealthy", lambda: not is_healthy("dfs_client_1"))


def test_kills_fail_no_write_and_the_volumes_keep_the_data(image, pool, podman):
    up()
    client("mkdir /expected /mnt/dfs/files")
    writer = pool.submit(client, WRITER)
    await_writes(writer)
    leader = next(
        f"dfs_master-{master['id']}_1"
        for master in json.loads(client("dfs master ls --json"))
        if master["leader"]
    )
    sh(f"podman stop --time 0 {leader} dfs_chunkd-2_1")
    assert sh(f"podman inspect --format '{{{{.State.ExitCode}}}}' {leader} dfs_chunkd-2_1").split() == [
        "137",
        "137",
    ]

    await_writes(writer)
    client("touch /stop")
    writer.result()
    sums = client("dfs get -r /files /found; diff -r /expected /found; cd /expected; sha256sum *")
    print(f"{len(sums.splitlines())} files are intact")

    sh("podman-compose -p dfs -f deploy/compose.yaml down")
    assert sh("podman ps --all --quiet") == ""
    up()
    client("cd /mnt/dfs/files; sha256sum --check --quiet", input=sums)
    wait_for("all replicas are back", lambda: client("dfs fsck --deep", check=False))
