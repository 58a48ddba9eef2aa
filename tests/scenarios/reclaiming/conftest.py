"""A cluster with short delays, and a mount that stays."""

import pytest

from harness.forms import RecordingCluster
from harness.settings import write_key


@pytest.fixture
def start(sandbox):
    def start(settings=None, daemon=None, chunkds=3):
        usual = {"session_ttl_s": 4, "wrapping_key_file": write_key(sandbox.work / "wrapping.key")}
        cluster = RecordingCluster(sandbox, 1, chunkds, usual | (settings or {}))
        for name in cluster.chunkds:
            cluster.configure(name, daemon)
        cluster.up().mount("writer")
        return cluster

    return start
