"""An encrypted cluster and a real S3 server for each test."""

import pytest

from harness.forms import RecordingCluster
from harness.garage import Garage
from harness.settings import write_key

from .cold import configure_tier, write_cold_files
from .proxy import Proxy


@pytest.fixture
def bucket(sandbox):
    return Garage(sandbox)


@pytest.fixture
def proxy(sandbox, bucket):
    return Proxy(sandbox, bucket)


@pytest.fixture
def cluster(sandbox):
    settings = {"encrypt": True, "wrapping_key_file": write_key(sandbox.work / "wrapping.key")}
    cluster = RecordingCluster(sandbox, 3, 3, settings).up()
    cluster.mount("writer")
    return cluster


@pytest.fixture
def tiered(cluster, bucket):
    """The files in /cold are in the tier, which takes backups only on request."""
    configure_tier(cluster, bucket, "--backups-kept", "1", "--cache", "16MiB", "--backup-every", "0")
    write_cold_files(cluster)
    cluster.set("-r", "--tier", "cold", "/cold")
    cluster.wait_used(0)
