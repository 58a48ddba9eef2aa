"""A cluster with large and small files in /data for each module, and an empty cache for each test."""

import os

import pytest

from harness.basics import MIB, run, size
from harness.disk_cache import CachedMount
from harness.forms import RecordingCluster


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    settings = {"replicas": 1, "authentication": "optional", "compact_after_s": 3600, "session_ttl_s": 10}
    cluster = RecordingCluster(module_sandbox, 1, 1, settings)
    credential = cluster.home / "chunkd"
    run(*cluster.command("master-1"), "credential", "chunkd", "--role", "chunkd", "--out", credential)
    cluster.configure("chunkd-1", {"authentication": "optional", "credential": credential})

    cluster.up().mount("writer")
    cluster.written = cluster.write("data", [5 * MIB + 1, 3 * MIB - 7], size(100, 30))
    return cluster


@pytest.fixture
def cache(cluster):
    name = f"cached-{os.urandom(4).hex()}"
    mount = CachedMount(cluster, cluster.home / name, name)
    yield mount
    mount.unmount()
