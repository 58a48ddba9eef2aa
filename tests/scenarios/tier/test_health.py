"""Tiered data that cannot be read is reported, until the cause is gone."""

import re
import shutil

import pytest

from harness.basics import MIB
from harness.forms import RecordingCluster

from .cold import configure_tier, tier_status, upload
from .proxy import certificate


@pytest.fixture
def cluster(sandbox, proxy):
    """Each server has the system's CA certificates in a file of its own."""
    authority = certificate(sandbox.work, "ca")
    proxy.certificate = certificate(sandbox.work, "server", authority)
    cluster = RecordingCluster(sandbox, 1, 2, {"replicas": 2})
    for name in cluster.address:
        trusted = shutil.copy(authority, sandbox.work / f"{name}.pem")
        cluster.variables[name] = {"SSL_CERT_FILE": trusted, "SSL_CERT_DIR": sandbox.work / "none"}

    cluster.up().mount("writer")
    configure_tier(cluster, proxy, "--backup-every", "0")
    return cluster


def wait_reported(cluster, verdict, state, cause=""):
    def is_shown():
        tier = tier_status(cluster)
        has_verdict = cluster.dfs("health", check=False).stdout.startswith(verdict)
        return has_verdict and tier["state"] == state and cause in (tier["error"] or "")

    cluster.wait_for(f"the cluster is {verdict} and the tier {state}: {cause}", is_shown)
    assert cause in cluster.dfs("tier", "ls").stdout
    assert cause in cluster.dfs("status").stdout
    assert cluster.metric("master-1", 'dfs_cluster_tier_up{tier="cold"}') == (state == "up")
    assert cluster.succeeds("fsck", "--deep") == (state == "up")


def test_daemons_without_the_ca_certificate(cluster, bucket):
    upload(cluster, bucket, "first")
    (cluster.home / "chunkd-1.pem").write_text("")
    cluster.restart("chunkd-1")
    wait_reported(cluster, "degraded", "failing", "1 of 2 chunk daemons cannot read the bucket")
    cluster.refused(1, "no other chunk daemon can read tier cold", "node", "ok-to-stop", "chunkd-2")
    upload(cluster, bucket, "second")
    cluster.compare()
    assert not cluster.metric("chunkd-1", "dfs_chunkd_tier_read_errors_total")

    certificate(cluster.home, "chunkd-2")
    cluster.restart("chunkd-2")
    wait_reported(cluster, "unavailable", "unreachable", "--ca-file")
    cluster.dfs("tier", "backup", "cold")

    for name in cluster.chunkds:
        shutil.copy(cluster.home / "ca.pem", cluster.home / f"{name}.pem")
    wait_reported(cluster, "healthy", "up")
    cluster.compare()


def test_data_stays_available_if_only_the_leader_lacks_the_certificate(cluster, bucket):
    upload(cluster, bucket, "cold")
    (cluster.home / "master-1.pem").write_text("")
    cluster.restart("master-1")
    wait_reported(cluster, "degraded", "failing", "the leader cannot read the bucket")
    cluster.compare()

    shutil.copy(cluster.home / "ca.pem", cluster.home / "master-1.pem")
    wait_reported(cluster, "healthy", "up")


def test_objects_that_are_missing_archived_or_corrupt(cluster, bucket, proxy):
    cluster.write("cold", [MIB + 1000])
    cluster.set("-r", "--tier", "cold", "/cold")
    (name,) = bucket.objects()
    good = bucket.request(name)
    bucket.request(name, "-X", "DELETE")
    wait_reported(cluster, "unavailable", "failing", "NoSuchKey")

    proxy.refuse = lambda request: name in request.path and (403, "InvalidObjectState")
    wait_reported(cluster, "unavailable", "failing", "archive storage class")

    bucket.put(name, good)
    proxy.refuse = lambda _: None
    wait_reported(cluster, "healthy", "up")

    # Only a read finds this.
    bucket.put(name, good[::-1])
    assert not cluster.succeeds("get", "/cold/0", cluster.home / "copy")
    wait_reported(cluster, "unavailable", "failing", "fails its checksum")

    # The first block is good again, and the second is not.
    downloaded = proxy.downloaded
    bucket.put(name, good[:-1] + bytes([good[-1] ^ 1]))
    cluster.wait_for("the whole chunk is checked", lambda: proxy.downloaded > downloaded + 2 * MIB)
    assert tier_status(cluster)["state"] == "failing"

    cluster.remove("cold")
    wait_reported(cluster, "healthy", "up")


def test_the_leader_takes_slow_new_connections_for_no_outage(cluster, proxy):
    def probes():
        return int(re.search(r"successful.probes\D+(\d+)", cluster.dfs("--json", "jobs").stdout)[1])

    # The backup leaves an open connection.
    cluster.dfs("tier", "backup", "cold")
    proxy.connection_delay = 6
    before = probes()
    cluster.wait_for("probes succeed", lambda: probes() >= before + 2)
