"""Gives each fault test its own cluster."""

import pytest

from harness.networked import NetworkedCluster


@pytest.fixture
def cluster(sandbox):
    """A cluster that the test starts."""
    cluster = NetworkedCluster(sandbox)
    yield cluster
    assert not cluster.crashes(), sandbox.keep_logs()
