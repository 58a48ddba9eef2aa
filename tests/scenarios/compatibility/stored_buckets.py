"""The S3 bucket of a fixture: its settings, versions and locks, as a gateway writes and reads them.

A fixture's chunk daemons have no TLS, which a gateway needs. So the objects are copies, and a mount reads them.
"""

import contextlib
import json
import os
import subprocess
from datetime import UTC, datetime

import boto3

from harness.basics import fetch, wait_for
from harness.settings import write_settings

BUCKET = {"Bucket": "locked"}
KEY = BUCKET | {"Key": "dir/key"}
UNTIL = datetime(2100, 1, 1, tzinfo=UTC)
RULES = [{"ID": "scratch", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 1}}]
TAGS = [{"Key": "a", "Value": "b"}]
ADDRESS = "127.0.0.1:7400"
METRICS_PORT = 7401


@contextlib.contextmanager
def gateway(cluster, **listeners):
    name = f"gateway-{os.urandom(4).hex()}"
    credential = cluster.home / "conf" / name
    cluster.as_admin("access", "create", name, "--admin", "--out", credential)
    settings = {"credential": credential, "s3": "off", "console": "off", "webdav": "off"} | listeners
    config = write_settings(credential.with_suffix(".toml"), settings | {"telemetry.metrics": METRICS_PORT})

    process = subprocess.Popen([f"{cluster.programs}/dfs-gateway", "--config", config], env=cluster.environment)
    try:
        wait_for("the gateway is ready", lambda: fetch(f"http://127.0.0.1:{METRICS_PORT}/readyz")[0] == 200)
        yield
    finally:
        process.terminate()
        process.wait(60)


def keys_of(cluster, name):
    return json.loads(cluster.as_admin("--json", "access", "key", name))


@contextlib.contextmanager
def client(cluster, identity="locker"):
    keys = keys_of(cluster, identity)
    secrets = {"aws_access_key_id": keys["access_key"], "aws_secret_access_key": keys["secret_key"]}
    with gateway(cluster, s3=ADDRESS):
        yield boto3.client("s3", "us-east-1", endpoint_url=f"http://{ADDRESS}", **secrets)


def write(cluster):
    cluster.as_admin("access", "create", "locker", "--out", cluster.home / "conf/locker")
    cluster.as_admin("access", "lock", "locker", "--max-retention", "100y", "--max-bytes", "1MiB")
    with client(cluster) as s3:
        s3.create_bucket(**BUCKET, ObjectLockEnabledForBucket=True, ACL="private")
        s3.put_bucket_lifecycle_configuration(**BUCKET, LifecycleConfiguration={"Rules": RULES})
        s3.copy_object(**KEY, CopySource="data/1-bytes", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=UNTIL)
        s3.put_object_tagging(**KEY, Tagging={"TagSet": TAGS})
        s3.delete_object(**KEY)
        s3.copy_object(**KEY, CopySource="data/4096-bytes", ObjectLockLegalHoldStatus="ON")


def verify(cluster):
    assert json.loads(cluster.as_admin("--json", "access", "lock", "locker"))["locked_bytes"] == 2 * 4096
    with client(cluster) as s3:
        listed = s3.list_object_versions(**BUCKET)
        versions = [{"Key": row["Key"], "VersionId": row["VersionId"]} for row in listed["Versions"]]
        assert len(listed["DeleteMarkers"]) == 1
        assert "Deleted" not in s3.delete_objects(**BUCKET, Delete={"Objects": versions})

        held, retained = [s3.head_object(**BUCKET, **version) for version in versions]
        assert (held["ContentLength"], held["ObjectLockLegalHoldStatus"]) == (4096, "ON")
        assert (retained["ContentLength"], retained["ObjectLockRetainUntilDate"]) == (1, UNTIL)
        assert s3.get_object_tagging(**BUCKET, **versions[1])["TagSet"] == TAGS
        assert s3.get_bucket_lifecycle_configuration(**BUCKET)["Rules"] == RULES


def write_shared(cluster):
    """From level 8: a grant in a private bucket, a sealed version, and a deleted version of a file."""
    cluster.as_admin("access", "create", "grantee", "--user", "8:8", "--out", cluster.home / "conf/grantee")
    with client(cluster) as s3:
        s3.create_bucket(Bucket="private")
        s3.put_object(Bucket="private", Key="granted", GrantRead="id=grantee")

        cluster.dfs("mkdir", "/sealed", "/trimmed")
        s3.put_bucket_versioning(Bucket="sealed", VersioningConfiguration={"Status": "Enabled"})
        s3.copy_object(Bucket="sealed", Key="key", CopySource="data/1-bytes")

        cluster.dfs("set", "--versions", "3", "/trimmed")
        for source in ("data/1-bytes", "data/4096-bytes"):
            s3.copy_object(Bucket="trimmed", Key="key", CopySource=source)
        older = s3.list_object_versions(Bucket="trimmed")["Versions"][-1]
        s3.delete_object(Bucket="trimmed", Key="key", VersionId=older["VersionId"])


def verify_shared(cluster):
    with client(cluster, "grantee") as s3:
        assert s3.head_object(Bucket="private", Key="granted")["ContentLength"] == 0
    with client(cluster) as s3:
        for bucket, size in (("sealed", 1), ("trimmed", 4096)):
            assert [row["Size"] for row in s3.list_object_versions(Bucket=bucket)["Versions"]] == [size]
