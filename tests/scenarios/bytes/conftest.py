import pytest

from harness.loopback import Cluster


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    return Cluster(module_sandbox, chunkds=1, settings={"replicas": 1}).up()
