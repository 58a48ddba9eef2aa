"""A cluster for each test, with a small tree in /source, and a shared one for transfers."""

import os
import uuid

import pytest

from harness.basics import MIB, need, run
from harness.calls import write_synced
from harness.loopback import Cluster

from .transfers import Transfer


@pytest.fixture
def cluster(sandbox):
    return Cluster(sandbox, 1, 2, {"replicas": 1}, programs=sandbox.public_programs()).up()


@pytest.fixture
def top(cluster):
    """The mount point."""
    top = cluster.mount()
    source = top / "source"
    (source / "sub").mkdir(parents=True)
    write_synced(source / "large", os.urandom(8 * MIB))
    (source / "sub/small").write_text("small")
    (source / "empty").touch()
    with (source / "sparse").open("wb") as file:
        file.truncate(MIB)

    (source / "link").symlink_to("large")
    os.chown(source / "large", 5, 6)
    (source / "sub").chmod(0o555)
    cluster.dfs("sync", str(top))
    return top


@pytest.fixture
def dfs(cluster, top):
    """Runs a command, and returns its output."""
    return lambda *arguments, **more: cluster.dfs(*arguments, **more).stdout.strip()


@pytest.fixture(scope="module")
def shared_cluster(module_sandbox):
    cluster = Cluster(module_sandbox, 1, 1, {"replicas": 1}, programs=module_sandbox.public_programs()).up()
    cluster.mount()
    return cluster


@pytest.fixture(params=["put", "get"])
def transfer(request, shared_cluster):
    need("chattr")
    name = uuid.uuid4().hex
    local = shared_cluster.home / name
    mounted = shared_cluster.place("mount") / name
    local.mkdir()
    mounted.mkdir()
    yield Transfer(shared_cluster, request.param, local, mounted)
    run("chattr", "-R", "-f", "-ia", local, check=False)
