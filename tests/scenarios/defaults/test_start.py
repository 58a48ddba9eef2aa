"""A server does not start open on the network, and a master creates a file system only once."""

import os
import re
import shutil
import subprocess

import pytest

from harness.basics import PROGRAMS, ROOT, refused, run
from harness.loopback import Cluster
from harness.settings import write_settings

EXPOSED = {"listen": "0.0.0.0:7101", "advertise": "127.0.0.1:7101"}
WAITS = "the data directory is empty.*NEW-CLUSTER"


@pytest.mark.parametrize("name", ["master-1", "chunkd-1"])
def test_a_server_on_the_network_must_choose_its_authentication(sandbox, name):
    cluster = Cluster(sandbox, chunkds=1)
    cluster.configure(name, EXPOSED)
    for options in (["--check-config"], []):
        refused(2, 'network address.*`authentication = "off"`', *cluster.command(name), *options)
    assert not cluster.data(name).exists()

    cluster.configure(name, EXPOSED | {"authentication": "off"})
    run(*cluster.command(name), "--check-config")


def test_a_gateway_on_the_network_must_choose_plain_http(sandbox):
    cluster = Cluster(sandbox, chunkds=0)
    credential = cluster.home / "credential"
    run(*cluster.command("master-1"), "credential", "gateway", "--out", credential)

    settings = {"credential": credential, "webdav": "0.0.0.0"}
    write_settings(cluster.config("gateway"), settings)
    for options in (["--check-config"], []):
        refused(2, "network address.*`plain_http = true`", *cluster.command("gateway"), *options)

    write_settings(cluster.config("gateway"), settings | {"plain_http": True})
    run(*cluster.command("gateway"), "--check-config")


def check_upgrade(cluster, options, variables=None):
    """Checks the upgrade of a master that runs in the cluster's home, from a unit with `--config ${CONF}`."""
    systemctl = cluster.home / "systemctl"
    systemctl.write_text('#!/bin/sh\ncase "$*" in *MainPID*) echo "$PID" ;; *) echo "$START" ;; esac\n')
    systemctl.chmod(0o755)

    stand_in = ["sh", "-c", "read -r line", *options]
    with subprocess.Popen(stand_in, stdin=subprocess.PIPE, env=variables or {}, cwd=cluster.home) as server:
        start = "{ argv[]=/usr/bin/dfs-master --config ${CONF} ; }"
        unit = {"PATH": f"{cluster.home}:{os.environ['PATH']}", "PID": str(server.pid), "START": start}
        return run(ROOT / "deploy/check-upgrade", PROGRAMS, "dfs-master", env=unit, check=False, cwd="/")


def test_an_upgrade_stops_at_a_running_server_that_would_not_start_again(sandbox):
    cluster = Cluster(sandbox, chunkds=0)
    cluster.configure("master-1", EXPOSED)

    for options in (["--config", cluster.config("master-1")], ["--config=conf/master-1.toml"]):
        done = check_upgrade(cluster, options)
        assert done.returncode == 1, done
        assert '`authentication = "off"`' in done.stderr

        done = check_upgrade(cluster, options, {"DFS_MASTER__AUTHENTICATION": "off"})
        assert done.returncode == 0, done


def test_an_upgrade_records_the_start_of_a_master_that_kept_no_record(sandbox):
    cluster = Cluster(sandbox, chunkds=0)
    options = ["--config", cluster.config("master-1")]
    assert check_upgrade(cluster, options).returncode == 0

    # That check has not used up the first start.
    cluster.up().stop("master-1")
    (record,) = cluster.home.glob("started-*")
    record.unlink()

    assert check_upgrade(cluster, options).returncode == 0
    shutil.rmtree(cluster.data("master-1"))
    cluster.start("master-1")
    cluster.wait_logged("master-1", WAITS)


@pytest.mark.parametrize("masters", [1, 3])
def test_masters_without_their_disks_serve_nothing(sandbox, masters):
    cluster = Cluster(sandbox, masters, chunkds=0).up()
    cluster.dfs("mkdir", "/kept")
    cluster.stop(*cluster.masters)
    disks = (cluster.home / "data").rename(cluster.home / "disks")

    for _ in range(2):
        logged = len(cluster.log("master-1"))
        cluster.start(*cluster.masters)
        cluster.wait_logged("master-1", WAITS, logged)
        assert not cluster.succeeds("--timeout", 2, "ls", "/")
        cluster.stop(*cluster.masters)

    shutil.rmtree(cluster.home / "data")
    disks.rename(cluster.home / "data")
    cluster.up().dfs("stat", "/kept")


def test_a_master_that_once_had_bootstrap_has_recorded_its_start_too(sandbox):
    cluster = Cluster(sandbox, chunkds=0, settings={"bootstrap": True}).up()
    cluster.stop("master-1")
    shutil.rmtree(cluster.data("master-1"))

    cluster.configure("master-1", {"bootstrap": None})
    cluster.start("master-1")
    cluster.wait_logged("master-1", WAITS)


@pytest.mark.parametrize("options", ["ro", "rw"])
def test_a_master_that_can_keep_no_record_needs_the_marker(sandbox, options):
    sandbox.private_mounts()
    cluster = Cluster(sandbox, chunkds=0)
    keys = cluster.home / "keys"
    keys.mkdir()
    run("mount", "-t", "tmpfs", "none", keys)
    cluster.configure("master-1", {"cluster_key_file": shutil.copy(cluster.key, keys)})
    run("mount", "-o", f"remount,{options}", keys)
    if options == "rw" and run("stat", "-fc", "%T", cluster.home).stdout == "tmpfs\n":
        pytest.skip("the data directory would not outlast a reboot either")

    cluster.start("master-1")
    cluster.wait_logged("master-1", WAITS)
    cluster.stop("master-1")

    (cluster.data("master-1") / "NEW-CLUSTER").touch()
    cluster.up()


def test_a_master_whose_key_is_mounted_as_one_file_needs_the_marker(sandbox):
    sandbox.private_mounts()
    cluster = Cluster(sandbox, chunkds=0)
    run("mount", "--bind", cluster.key, cluster.key)

    cluster.start("master-1")
    cluster.wait_logged("master-1", WAITS)


def test_a_master_in_the_container_image_needs_the_marker(sandbox):
    cluster = Cluster(sandbox, chunkds=0)
    image = (ROOT / "deploy/Containerfile").read_text()
    cluster.variables["master-1"] = dict(re.findall(r"(DFS_MASTER__BOOTSTRAP)=(\w+)", image))

    cluster.start("master-1")
    cluster.wait_logged("master-1", WAITS)
    cluster.stop("master-1")

    (cluster.data("master-1") / "NEW-CLUSTER").touch()
    cluster.up()
