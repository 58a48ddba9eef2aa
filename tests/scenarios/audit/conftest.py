"""Each test has its own cluster: the log and the alerts belong to the whole of it."""

import pytest

from harness.loopback import Cluster

from .audited import SETTINGS


@pytest.fixture
def cluster(sandbox):
    cluster = Cluster(sandbox, 3, 1, SETTINGS).up()
    yield cluster
    cluster.dfs("fsck")


@pytest.fixture
def top(cluster):
    """The directory /work, on a mount."""
    top = cluster.mount() / "work"
    top.mkdir()
    return top
