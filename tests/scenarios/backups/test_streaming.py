"""Backups of many blocks, with each state engine."""

import os

import pytest

from harness.basics import MIB, run
from harness.loopback import Cluster

VALUE = b"compressible" * 5000


@pytest.mark.parametrize("engine", ["sled", "fjall"])
def test_a_compressed_backup_is_verified_restored_and_recovered(sandbox, engine):
    cluster = Cluster(sandbox, 1, 1, {"replicas": 1, "state_engine": engine}).up()
    cluster.dfs("put", "-", "/file", input="data")
    file = cluster.mount() / "file"
    for number in range(40):
        os.setxattr(file, f"user.{number}", VALUE)
    cluster.stop("mount")

    master = cluster.command("master-1")
    run(*master, "backup", cluster.home / "backup")
    assert (cluster.home / "backup").stat().st_size < MIB
    assert cluster.json("backup", "now")["bytes"] < MIB

    cluster.dfs("backup", "verify", cluster.home / "backup")
    (figures,) = [job["progress"] for job in cluster.json("jobs") if job["name"] == "backup-schedule"]
    assert all(figures[name] for name in ("exported_bytes", "verified_bytes", "verified_chunks"))

    cluster.kill("master-1")
    cluster.wipe("master-1")
    assert "all 1 chunks" in run(*master, "restore", cluster.home / "backup").stdout
    cluster.start("master-1")
    cluster.wait_ready()
    cluster.dfs("mv", "/file", "/moved")

    cluster.kill("master-1")
    run(*master, "recover", "--others-are-lost")
    cluster.start("master-1")
    cluster.wait_ready()
    assert cluster.dfs("cat", "/moved").stdout == "data"
    assert os.getxattr(cluster.mount() / "moved", "user.39") == VALUE
