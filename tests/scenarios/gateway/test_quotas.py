"""An object counts once in a quota, and a refusal names the quota."""

import errno
import os

import pytest
from botocore.exceptions import ClientError

from harness.basics import MIB, wait_for
from harness.calls import write_synced

from .site import Bucket, User, fails, further_gateway, start_site

DATA = bytes(3 * MIB)


def limited(site, bucket):
    site.dfs("quota", "set", f"/{bucket.name}", "--bytes", "4MiB")
    return bucket


def counts(site, bucket, mebibytes):
    def counted():
        return site.json("quota", "ls", f"/{bucket.name}")[0]["counted_bytes"] // MIB

    wait_for(f"the quota counts {mebibytes} MiB", lambda: counted() == mebibytes)


def test_the_latest_version_counts_once_and_older_ones_count_too(site, ann):
    bucket = limited(site, Bucket(ann).versioned())
    first = bucket.write("key", DATA)
    counts(site, bucket, 3)
    fails("QuotaExceeded", bucket.write, key="key", body=DATA)

    marker = bucket.delete_object(Key="key")["VersionId"]
    counts(site, bucket, 3)
    bucket.delete_object(Key="key", VersionId=marker)
    assert bucket.read("key") == DATA
    counts(site, bucket, 3)

    bucket.write("key", bytes(MIB // 2))
    counts(site, bucket, 3)
    bucket.delete_object(Key="key", VersionId=first)
    counts(site, bucket, 0)

    bucket.write("removed", DATA)
    os.unlink(bucket.dir / "removed")
    counts(site, bucket, 3)
    site.dfs("fsck")


@pytest.mark.parametrize("moved", ["dir", "dir/key"])
def test_a_version_counts_when_its_file_leaves_the_bucket(site, ann, moved):
    bucket = limited(site, Bucket(ann).versioned())
    outside = Bucket(ann).dir / "moved"
    bucket.write("dir/key", DATA)
    os.rename(bucket.dir / moved, outside)

    counts(site, bucket, 3)
    fails("QuotaExceeded", bucket.write, key="other", body=DATA)
    os.unlink(outside / "key" if moved == "dir" else outside)
    counts(site, bucket, 3)


def test_an_edit_of_the_latest_version_fails_at_the_write_unless_both_fit(site, ann):
    bucket = limited(site, Bucket(ann).versioned())
    bucket.write("key", DATA)
    with open(bucket.dir / "key", "r+b", buffering=0) as file:
        with pytest.raises(OSError) as caught:
            file.write(b"edits")
        assert caught.value.errno == errno.EDQUOT

        site.dfs("quota", "set", f"/{bucket.name}", "--bytes", "64MiB")
        file.write(b"edits")
    assert bucket.read("key") == b"edits" + DATA[5:]
    counts(site, bucket, 6)


def test_a_refused_completion_leaves_its_parts_counted(site, ann):
    bucket = limited(site, Bucket(ann))
    upload = bucket.begin_upload("key")
    part = bucket.upload_part(Key="key", UploadId=upload["UploadId"], PartNumber=1, Body=DATA)
    upload["MultipartUpload"]["Parts"][0]["ETag"] = part["ETag"]
    site.dfs("quota", "set", f"/{bucket.name}", "--bytes", "2MiB")

    for _ in range(2):
        fails("QuotaExceeded", bucket.complete_multipart_upload, **upload)
        counts(site, bucket, 3)
    site.dfs("quota", "set", f"/{bucket.name}", "--bytes", "4MiB")
    bucket.complete_multipart_upload(**upload)
    counts(site, bucket, 3)


@pytest.mark.parametrize("is_versioned", [False, True])
def test_an_upload_in_parts_counts_once(site, ann, is_versioned):
    bucket = limited(site, Bucket(ann).versioned() if is_versioned else Bucket(ann))
    upload = bucket.begin_upload("key")
    part = bucket.upload_part(Key="key", UploadId=upload["UploadId"], PartNumber=1, Body=DATA)
    upload["MultipartUpload"]["Parts"][0]["ETag"] = part["ETag"]

    fails("InvalidRequest", bucket.complete_multipart_upload, **upload, MpuObjectSize=1)
    counts(site, bucket, 3)
    bucket.complete_multipart_upload(**upload)
    assert bucket.read("key") == DATA
    counts(site, bucket, 3)


def test_parts_count_in_a_users_quota_below_the_bucket(site, ann):
    bucket = Bucket(ann)
    bucket.write("homes/first")
    site.dfs("quota", "set", f"/{bucket.name}/homes", "--each-user", "--bytes", "4MiB")

    upload = bucket.begin_upload("homes/key")
    part = {"Key": "homes/key", "UploadId": upload["UploadId"], "Body": DATA}
    bucket.upload_part(**part, PartNumber=1)
    fails("QuotaExceeded", bucket.upload_part, **part, PartNumber=2)


def test_a_refusal_names_the_quota(site, ann):
    bucket = Bucket(ann)
    site.dfs("quota", "set", f"/{bucket.name}", "--bytes", "1000", "--files", "1")
    refusal = f"the quota of 1000 bytes on /{bucket.name} has 1000 bytes left"

    def wait_for_room():
        """The file of a refused upload has no name, and is freed in the background."""
        wait_for("no file counts", lambda: site.json("quota", "ls", f"/{bucket.name}")[0]["counted_files"] == 0)

    with pytest.raises(ClientError, match=refusal):
        bucket.write("key", bytes(2000))
    wait_for_room()
    assert refusal in ann.dav("PUT", f"/{bucket.name}/key", bytes(2000)).data.decode()

    wait_for_room()
    assert ann.dav("PUT", f"/{bucket.name}/key", b"").status == 201
    assert f"on /{bucket.name} has 0 files left" in ann.dav("MKCOL", f"/{bucket.name}/dir").data.decode()


def test_the_console_shows_the_name_of_a_quotas_owner(site, admin, bucket):
    site.dfs("quota", "set", f"/{bucket.name}", "--user", 0, "--bytes", "1000")
    response = admin.api("PUT", "content", bytes(2000), path=f"/{bucket.name}/key")
    assert f"user root's quota of 1000 bytes on /{bucket.name}" in response.data.decode()


def test_versions_from_level_7_come_to_count_once_if_they_share_their_data(sandbox):
    site = start_site(sandbox, settings={"initial_level": 7})
    bucket = Bucket(User(site, "admin")).versioned()
    for key in ("dir/key", "edited"):
        bucket.write(key, DATA)
    site.dfs("quota", "set", f"/{bucket.name}", "--bytes", "1GiB")

    edited = bucket.dir / "edited"
    before = edited.stat()
    write_synced(edited, DATA)
    os.utime(edited, ns=(before.st_atime_ns, before.st_mtime_ns))

    site.dfs("cluster", "upgrade")
    with further_gateway(site, lifecycle_day_s=1):
        archive = bucket.dir / ".dfs-uploaded"
        wait_for("the archive is walked", lambda: os.getxattr(archive, "trusted.s3.archive.v1") != b"1")
    counts(site, bucket, 9)
    site.dfs("fsck")
