"""A cluster for each module, and a directory for each test."""

import contextlib
import os

import pytest

from harness.local import LocalCluster

from .mounts import USER, Mount


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    module_sandbox.private_mounts()
    cluster = LocalCluster(module_sandbox, gateway=True).up("--chunkds", 1)
    cluster.top.chmod(0o755)
    return cluster


@pytest.fixture
def directory(cluster, request):
    """A directory of USER, on an ordinary mount."""
    path = cluster.top / request.node.name
    path.mkdir()
    os.chown(path, USER, USER)
    return path


@pytest.fixture
def cleanup():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def new_mount(cluster, directory, cleanup):
    """Returns a new Mount, and the test's directory on it."""

    def new_mount(*arguments, **keywords):
        mount = Mount(cluster, *arguments, **keywords)
        cleanup.callback(mount.close)
        return mount, mount.path / directory.name

    return new_mount
