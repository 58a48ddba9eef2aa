"""The S3 bucket of a fixture: its settings, versions and locks, as a gateway writes and reads them.

A fixture's chunk daemons have no TLS, which a gateway needs. So the objects are copies, and a mount reads them.
"""

import contextlib
import json
import os
import subprocess
from datetime import UTC, datetime

import boto3

from harness.basics import fetch, run, wait_for
from harness.calls import sync
from harness.settings import write_settings

BUCKET = {"Bucket": "locked"}
KEY = BUCKET | {"Key": "dir/key"}
UNTIL = datetime(2100, 1, 1, tzinfo=UTC)
RULES = [{"ID": "scratch", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 1}}]
TAGS = [{"Key": "a", "Value": "b"}]
ADDRESS = "127.0.0.1:7400"
METRICS_PORT = 7401
RETENTION = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 1}}}
MINIMUM_SIZE = {"TransitionDefaultMinimumObjectSize": "varies_by_storage_class"}
PENDING = {"Bucket": "uploads", "Key": "limited/pending"}
JOINED = {"Bucket": "joined", "Key": "key"}
PART = {"PartNumber": 1, "CopySource": "data/4096-bytes"}


@contextlib.contextmanager
def gateway(cluster, variables=None, **changes):
    name = f"gateway-{os.urandom(4).hex()}"
    credential = cluster.home / "conf" / name
    cluster.as_admin("access", "create", name, "--admin", "--out", credential)
    settings = {"credential": credential, "s3": "off", "console": "off", "webdav": "off"} | changes
    config = write_settings(credential.with_suffix(".toml"), settings | {"telemetry.metrics": METRICS_PORT})

    environment = cluster.environment | (variables or {})
    process = subprocess.Popen([f"{cluster.programs}/dfs-gateway", "--config", config], env=environment)
    try:
        wait_for("the gateway is ready", lambda: fetch(f"http://127.0.0.1:{METRICS_PORT}/readyz")[0] == 200)
        yield
    finally:
        process.terminate()
        process.wait(60)


def keys_of(cluster, name):
    return json.loads(cluster.as_admin("--json", "access", "key", name))


@contextlib.contextmanager
def client(cluster, identity="locker", **changes):
    keys = keys_of(cluster, identity)
    secrets = {"aws_access_key_id": keys["access_key"], "aws_secret_access_key": keys["secret_key"]}
    with gateway(cluster, s3=ADDRESS, **changes):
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


def verify_shared(cluster, has_records):
    with client(cluster, "grantee") as s3:
        assert s3.head_object(Bucket="private", Key="granted")["ContentLength"] == 0
    with client(cluster) as s3:
        for bucket, size in (("sealed", 1), ("trimmed", 4096)):
            assert [row["Size"] for row in s3.list_object_versions(Bucket=bucket)["Versions"]] == [size]
        if has_records:
            verify_records(cluster, s3)


def write_uploads(cluster, s3, top):
    """An upload whose part counts in the quota of its key, and a completed one whose part has stayed.

    Neither expires in a test, whose gateways stop before their first sweep.
    """
    cluster.dfs("mkdir", "-p", "/uploads/limited", "/joined")
    cluster.dfs("quota", "set", "/uploads/limited", "--bytes", "1MiB")
    s3.upload_part_copy(**PENDING, **PART, UploadId=s3.create_multipart_upload(**PENDING)["UploadId"])

    # Parts are marked as copies only where the quota is tight.
    cluster.dfs("quota", "set", "/joined", "--bytes", "32KiB")
    upload = JOINED | {"UploadId": s3.create_multipart_upload(**JOINED)["UploadId"]}
    part = {"PartNumber": 1, "ETag": s3.upload_part_copy(**upload, **PART)["CopyPartResult"]["ETag"]}
    [parts] = top.glob("joined/.dfs-uploads-*/*")
    run("chattr", "+a", parts)
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
    run("chattr", "-a", parts)


def write_copies(cluster, top):
    """A bucket's copy from a mount, and a restored one whose twin the gateway marks."""
    (top / "copies").mkdir()
    run("cp", "-a", top / "sealed", top / "copies")
    sync(top)

    cluster.dfs("snapshot", "create", "/sealed", "source")
    cluster.dfs("snapshot", "restore", "/sealed", "source", "--to", "/restored")
    cluster.dfs("snapshot", "rm", "/sealed", "source")

    def mark(bucket):
        return os.getxattr(top / bucket / ".dfs-uploaded", "trusted.s3.archive.v1")

    with client(cluster, lifecycle_day_s=24):
        cluster.wait_for("the twin is marked", lambda: mark("restored") != mark("sealed"))


def write_records(cluster, top):
    """The other attributes and keys of level 8."""
    with client(cluster) as s3:
        s3.create_bucket(Bucket="retained", ObjectLockEnabledForBucket=True)
        s3.put_object_lock_configuration(Bucket="retained", ObjectLockConfiguration=RETENTION)
        s3.put_bucket_lifecycle_configuration(Bucket="retained", LifecycleConfiguration={"Rules": RULES}, **MINIMUM_SIZE)

        # The twin of a file that S3 has not written names its origin.
        cluster.dfs("mkdir", "/origin")
        s3.put_bucket_versioning(Bucket="origin", VersioningConfiguration={"Status": "Enabled"})
        cluster.dfs("put", "-", "/origin/key", input="plain")
        s3.copy_object(Bucket="origin", Key="key", CopySource="data/1-bytes")
        write_uploads(cluster, s3, top)
    write_copies(cluster, top)

    for pattern, name, key in (
        ("retained/.dfs-upload-settings", "user.s3.bucket.v1", b"retainedSince"),
        ("origin/.dfs-uploaded/key/*", "user.s3.v1", b"origin"),
        ("uploads/.dfs-uploads-*/*", "user.s3.v1", b"charged"),
        ("trimmed/key", "user.s3.v1", b"version_ids"),
    ):
        assert any(key in os.getxattr(path, name) for path in top.glob(pattern)), key


def verify_records(cluster, s3):
    assert s3.get_object_lock_configuration(Bucket="retained")["ObjectLockConfiguration"] == RETENTION
    assert MINIMUM_SIZE.items() <= s3.get_bucket_lifecycle_configuration(Bucket="retained").items()
    assert [row["Size"] for row in s3.list_object_versions(Bucket="origin")["Versions"]] == [1, 5]

    [upload] = s3.list_multipart_uploads(Bucket="uploads")["Uploads"]
    assert [part["Size"] for part in s3.list_parts(**PENDING, UploadId=upload["UploadId"])["Parts"]] == [4096]
    for path in ("/uploads/limited", "/joined"):
        [quota] = cluster.json("quota", "ls", path)
        assert 4096 <= quota["counted_bytes"] < 2 * 4096, quota


def remove_copy(top):
    """A mount removes a bucket's hidden files only if they are marked as a copy."""
    run("rm", "-r", top / "copies/sealed")
