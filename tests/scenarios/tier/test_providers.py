"""Endpoints and bucket settings that differ between providers."""

import pytest

from harness.basics import run
from harness.forms import RecordingCluster
from harness.garage import URL

from .cold import configure_tier, tier_status, upload
from .proxy import PORT, certificate

ADD = ("tier", "add", "cold", URL)
# The name s3.test could be outside the site, and the cluster is not encrypted.
OFF_SITE = "--force"


@pytest.fixture
def cluster(sandbox):
    """It is not started yet."""
    sandbox.private_mounts()
    hosts = sandbox.work / "hosts"
    hosts.write_text("127.0.0.1 localhost s3.test cold.s3.test\n")
    run("mount", "--bind", hosts, "/etc/hosts")
    return RecordingCluster(sandbox, 1, 1, {"replicas": 1})


def test_the_ca_file_and_the_addressing_are_stored_and_restored(cluster, bucket, proxy):
    cluster.up().mount("writer")
    authority = certificate(cluster.home, "ca")
    proxy.certificate = certificate(cluster.home, "server", authority, "DNS:*.s3.test")
    proxy.host = "s3.test"
    connection = ["--addressing", "virtual", "--ca-file"]
    configure_tier(cluster, proxy, OFF_SITE, *connection, authority)
    authority = authority.rename(cluster.home / "moved.pem")

    cluster.refused(1, "--ca-file", *ADD, *proxy.options, "--system-ca")
    configure_tier(cluster, proxy, "--backup-every", "0")
    upload(cluster, bucket, "cold")
    cluster.stop("writer")
    cluster.dfs("tier", "backup", "cold")

    for name in list(cluster.processes):
        cluster.kill(name)
        cluster.wipe(name)
    restore = ["dfs-master", "restore", "--config", cluster.config("master-1"), URL, *proxy.options]
    cluster.run(*restore, *connection, authority)
    authority.unlink()
    cluster.up().compare()
    assert proxy.hosts == {f"cold.s3.test:{PORT}"}


def test_a_self_signed_certificate_is_trusted_only_for_its_name(cluster, bucket, proxy):
    cluster.up()
    own = proxy.certificate = certificate(cluster.home, "server", names="DNS:s3.test")
    cluster.refused(2, "PEM", *ADD, *proxy.options, "--ca-file", own.with_suffix(".key"))
    cluster.refused(2, "https", *ADD, *bucket.options, "--ca-file", own)
    cluster.refused(1, "not valid for name", *ADD, *proxy.options, "--ca-file", own)

    proxy.host = "s3.test"
    other = certificate(cluster.home, "other", names="DNS:s3.test")
    cluster.refused(1, "invalid peer certificate", *ADD, *proxy.options, OFF_SITE, "--ca-file", other)
    configure_tier(cluster, proxy, OFF_SITE, "--ca-file", own)


def test_a_bucket_with_object_lock_gets_checksums_and_a_warning(cluster, bucket, proxy):
    def require_checksum(request):
        is_missing = request.command == "PUT" and "x-amz-checksum-sha256" not in request.headers
        return is_missing and (400, "InvalidRequest")

    cluster.up().mount("writer")
    assert "warning" not in cluster.dfs(*ADD, *proxy.options).stderr

    proxy.refuse = lambda request: require_checksum(request) or (403, "QuotaExceeded")
    cluster.refused(1, "QuotaExceeded", *ADD, *proxy.options)

    proxy.refuse = require_checksum
    proxy.added_headers = {"x-amz-delete-marker": "true"}
    assert "the bucket keeps versions" in cluster.dfs(*ADD, *proxy.options).stderr
    upload(cluster, bucket, "cold")
    cluster.dfs("tier", "backup", "cold")
    cluster.compare()


def test_a_wrong_region_and_an_expiry_rule_are_named(cluster, proxy):
    cluster.up()
    proxy.refuse = lambda _: (301, "PermanentRedirect")
    proxy.added_headers = {"x-amz-bucket-region": "eu-west-1"}
    cluster.refused(1, "--region eu-west-1", *ADD, *proxy.options)

    expiry = {"x-amz-expiration": 'expiry-date="Fri, 01 Jan 2100 00:00:00 GMT", rule-id="all"'}
    proxy.refuse = lambda _: None
    proxy.added_headers = expiry
    cluster.refused(1, "lifecycle rule", *ADD, *proxy.options)

    proxy.added_headers = {}
    configure_tier(cluster, proxy)
    proxy.added_headers = expiry
    cluster.wait_for("the rule is noticed", lambda: "lifecycle rule" in (tier_status(cluster)["error"] or ""))
