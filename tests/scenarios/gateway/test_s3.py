"""S3, as Amazon's API reference describes it."""

import base64
import hashlib
import itertools
import json
import os
import shutil
import zlib
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from xml.etree import ElementTree

import botocore.auth
import botocore.awsrequest
import botocore.credentials
import pytest
import urllib3

from harness.basics import MIB, ROOT, run, wait_for
from harness.calls import write_synced

from .site import HOSTILE, Bucket, fails, further_gateway, request

KEY = "a b/c+d%20é.txt"


def crc32(data):
    return base64.b64encode(zlib.crc32(data).to_bytes(4)).decode()


@pytest.fixture
def bucket(admin):
    return Bucket.from_mount(admin)


@pytest.fixture
def etag(bucket):
    """Stores the object KEY."""
    return bucket.put_object(
        Key=KEY, Body=b"0123456789", Metadata={"colour": "red"}, ContentType="a/b", Tagging="k=v%20w"
    )["ETag"]


def test_a_range_fetches_nothing_around_it(site, bucket):
    data = os.urandom(32 * MIB)
    write_synced(bucket.dir / "large", data)

    def read_from_disk():
        """The gateway reads sealed chunks itself."""
        counters = (Path(f"/proc/{site.pid(name)}/io").read_text() for name in ("gateway", "chunkd-1"))
        return sum(int(text.split()[1]) for text in counters)

    before = read_from_disk()
    for start in range(0, len(data), 8 * MIB):
        end = start + 3 * MIB + 100
        assert bucket.read("large", Range=f"bytes={start}-{end - 1}") == data[start:end]
    assert 12 * MIB <= read_from_disk() - before <= 14 * MIB


def test_get_honours_ranges_and_conditions(bucket, etag):
    assert etag == f'"{hashlib.md5(b"0123456789").hexdigest()}"'
    assert (bucket.dir / KEY).read_bytes() == b"0123456789"
    head = bucket.head_object(Key=KEY, ChecksumMode="ENABLED")
    assert (head["ETag"], head["Metadata"], head["ContentType"], head["ContentLength"]) == (
        etag,
        {"colour": "red"},
        "a/b",
        10,
    ), head
    assert head["ChecksumCRC32"] == crc32(b"0123456789")
    assert [bucket.read(KEY, Range=f"bytes={part}") for part in ("2-4", "7-", "-2", "8-99")] == [
        b"234",
        b"789",
        b"89",
        b"89",
    ]
    assert bucket.get_object(Key=KEY, ResponseContentType="c/d")["ContentType"] == "c/d"

    now = head["LastModified"]
    before = head["LastModified"] - timedelta(seconds=1)
    assert (
        bucket.read(KEY, IfMatch=etag, IfUnmodifiedSince=before)
        == bucket.read(KEY, IfNoneMatch='"x"', IfModifiedSince=now)
        == b"0123456789"
    )
    for code, more in [
        ("InvalidRange", {"Range": "bytes=10-"}),
        ("PreconditionFailed", {"IfMatch": '"x"'}),
        ("PreconditionFailed", {"IfUnmodifiedSince": before}),
        ("304", {"IfNoneMatch": etag}),
        ("304", {"IfModifiedSince": now}),
        ("NoSuchKey", {"Key": "a b"}),
        ("NoSuchKey", {"Key": "a b/"}),
        ("NoSuchBucket", {"Bucket": "absent"}),
    ]:
        fails(code, bucket.get_object, **{"Key": KEY} | more)


def test_refused_calls_change_nothing(bucket, etag):
    for code, more in [
        ("PreconditionFailed", {"IfNoneMatch": "*"}),
        ("PreconditionFailed", {"IfMatch": '"x"'}),
        ("BadDigest", {"ContentMD5": base64.b64encode(bytes(16)).decode()}),
        ("BadDigest", {"ChecksumCRC32": crc32(b"other")}),
        ("InvalidDigest", {"ContentMD5": "x"}),
        ("KeyConflict", {"Key": "a b"}),
        ("KeyConflict", {"Key": f"{KEY}/below"}),
        ("KeyTooLongError", {"Key": "x" * 256}),
        ("NotImplemented", {"ServerSideEncryption": "AES256"}),
        ("NotImplemented", {"ACL": "log-delivery-write"}),
        *(("InvalidArgument", {"Key": bad}) for bad in ("../x", "a//b", "dir/", ".dfs-uploads-0/x")),
    ]:
        fails(code, bucket.put_object, **{"Key": KEY, "Body": b"new"} | more)
    fails("NotImplemented", bucket.put_bucket_policy, Policy="{}")
    fails("InvalidBucketName", bucket.create_bucket, Bucket="Not_valid")
    fails("BucketNotEmpty", bucket.delete_bucket)
    fails("InvalidRequest", bucket.copy_object, Key=KEY, CopySource={"Bucket": bucket.name, "Key": KEY})
    assert bucket.read(KEY) == b"0123456789"
    assert bucket.head_object(Key=KEY)["ETag"] == etag
    assert os.listdir(bucket.dir) == ["a b"]


def test_objects_are_copied_changed_on_a_mount_and_deleted(site, bucket, etag):
    assert (
        bucket.copy_object(Key="copy", CopySource={"Bucket": bucket.name, "Key": KEY})["CopyObjectResult"][
            "ETag"
        ]
        == etag
    )
    assert bucket.read("copy") == b"0123456789"
    assert bucket.get_object_tagging(Key="copy")["TagSet"] == [{"Key": "k", "Value": "v w"}]

    bucket.delete_object_tagging(Key="copy")
    assert bucket.get_object_tagging(Key="copy")["TagSet"] == []
    assert bucket.head_object(Key="copy")["ETag"] == etag

    (bucket.dir / "copy").write_bytes(b"9876543210")
    changed = bucket.head_object(Key="copy")["ETag"]
    os.chown(bucket.dir / "copy", 5, 6)
    (bucket.dir / "copy").chmod(0o640)
    assert (
        etag
        != changed
        == bucket.head_object(Key="copy")["ETag"]
        == bucket.list_objects_v2(Prefix="copy")["Contents"][0]["ETag"]
    )

    bucket.put_object(Key="copy", Body=b"", IfMatch=changed)
    assert (bucket.dir / "copy").stat()[:1] + (bucket.dir / "copy").stat()[4:7] == (0o100640, 5, 6, 0)
    assert (
        len(
            bucket.delete_objects(Delete={"Objects": [{"Key": name} for name in (KEY, "copy", "absent")]})[
                "Deleted"
            ]
        )
        == 3
    )
    assert f"/{bucket.name}/{KEY}" in [entry["path"] for entry in site.json("trash", "ls", f"/{bucket.name}")]
    bucket.delete_bucket()


def test_one_of_concurrent_conditional_writers_wins(admin):
    bucket = Bucket(admin, "races")
    etag = bucket.put_object(Key="old", Body=b"first")["ETag"]

    def put_and_delete(number):
        bucket.put_object(Key=f"a/b/{number}", Body=b"x")
        bucket.delete_object(Key=f"a/b/{number}")

    with ThreadPoolExecutor(4) as pool:
        for key, condition in [("new", {"IfNoneMatch": "*"}), ("old", {"IfMatch": etag})]:
            attempts = [
                pool.submit(bucket.put_object, Key=key, Body=bytes([number]), **condition)
                for number in range(4)
            ]
            assert [
                bytes([number]) for number, attempt in enumerate(attempts) if not attempt.exception()
            ] == [bucket.read(key)]
        list(pool.map(put_and_delete, range(12)))
    assert sorted(os.listdir(bucket.dir)) == ["new", "old"]


def test_listings_are_sorted_and_paged(admin):
    bucket = Bucket(admin, "listings")
    keys = sorted(
        [
            "a-b",
            "a.c",
            "a/b",
            "a/c/d",
            "a/c/e-f",
            "a/c0",
            "a0",
            "b/",
            "b/x",
            "c/",
            "d e+f%",
            "é/ü",
            HOSTILE,
            "z\n",
        ]
    )
    for key in keys:
        bucket.put_object(Key=key)
    (bucket.dir / "link").symlink_to("a0")
    for prefix, delimiter, after in itertools.product(
        ["", "a", "a/c", "b/", "x/"], ["", "/", "-"], ["", "a/c/d"]
    ):
        rests = [key[len(prefix) :] for key in keys if key.startswith(prefix)]
        wanted = sorted(
            name
            for name in {
                prefix + ("".join(rest.partition(delimiter)[:2]) if delimiter else rest) for rest in rests
            }
            if name > after
        )
        for call, start in [("list_objects_v2", "StartAfter"), ("list_objects", "Marker")]:
            pages = admin.s3.get_paginator(call).paginate(
                Bucket=bucket.name, Prefix=prefix, Delimiter=delimiter, MaxKeys=3, **{start: after}
            )
            found = [
                sorted(
                    row.get("Key") or row["Prefix"]
                    for row in page.get("Contents", []) + page.get("CommonPrefixes", [])
                )
                for page in pages
            ]
            assert found == ([wanted[at : at + 3] for at in range(0, len(wanted), 3)] or [[]]), (
                call,
                prefix,
                delimiter,
                after,
                found,
            )

    (bucket.dir / "a/new").touch()
    bucket.delete_object(Key="b/")
    bucket.put_object(Key="a/c/own")
    assert [row["Key"] for row in bucket.list_objects_v2()["Contents"]] == sorted(
        {*keys, "a/new", "a/c/own"} - {"b/"}
    )
    assert not bucket.list_objects_v2(MaxKeys=0)["IsTruncated"]
    for mode in (0o755, 0o700):
        (bucket.dir / "by-mount").mkdir(mode)
        bucket.delete_object(Key="by-mount/")
        assert (bucket.dir / "by-mount").exists() == (mode == 0o700)


def test_multipart_uploads_join_their_parts_by_reference(site, admin):
    bucket = Bucket(admin, "multipart")
    data = [os.urandom(5 * MIB), b"middle", b"last"]
    upload = {
        "Key": "dir/whole",
        "UploadId": bucket.create_multipart_upload(Key="dir/whole", Metadata={"a": "b"})["UploadId"],
    }
    parts = [
        {"PartNumber": at, "ETag": bucket.upload_part(**upload, PartNumber=at, Body=body)["ETag"]}
        for at, body in enumerate(data, 1)
    ]
    assert [part["Size"] for part in bucket.list_parts(**upload, PartNumberMarker=1)["Parts"]] == [6, 4]
    assert [row["Key"] for row in bucket.list_multipart_uploads()["Uploads"]] == ["dir/whole"]
    assert bucket.list_objects_v2(Delimiter="/")["KeyCount"] == 0
    for code, listed in [
        ("EntityTooSmall", parts),
        ("InvalidPartOrder", parts[::-1]),
        ("InvalidPart", [parts[0] | {"PartNumber": 2}]),
        ("InvalidPart", [parts[0] | {"ChecksumSHA512": "AAAA"}]),
    ]:
        fails(code, bucket.complete_multipart_upload, **upload, MultipartUpload={"Parts": listed})

    stored = site.json("df")["live_bytes"]
    whole = data[0] + data[2]
    etag = hashlib.md5(b"".join(hashlib.md5(body).digest() for body in data[::2])).hexdigest()
    for _ in ("first", "repeated"):
        done = bucket.complete_multipart_upload(
            **upload, MultipartUpload={"Parts": parts[::2]}, ChecksumCRC32=crc32(whole)
        )
        assert (done["ETag"], done["ChecksumCRC32"], done["ChecksumType"]) == (
            f'"{etag}-2"',
            crc32(whole),
            "FULL_OBJECT",
        )
    assert (bucket.dir / "dir/whole").read_bytes() == whole
    assert bucket.read("dir/whole", PartNumber=2) == b"last"
    assert bucket.head_object(Key="dir/whole")["Metadata"] == {"a": "b"}
    assert os.listdir(bucket.dir) == ["dir"]
    fails("NoSuchUpload", bucket.abort_multipart_upload, **upload)

    bucket.copy_object(Key="copy", CopySource="multipart/dir/whole")
    upload = {"Key": "range", "UploadId": bucket.create_multipart_upload(Key="range")["UploadId"]}
    copied = bucket.upload_part_copy(
        **upload, PartNumber=1, CopySource="multipart/copy", CopySourceRange=f"bytes=1-{2 * MIB}"
    )["CopyPartResult"]
    bucket.complete_multipart_upload(
        **upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": copied["ETag"]}]}
    )
    assert bucket.read("range") == whole[1 : 2 * MIB + 1]
    assert site.json("df")["live_bytes"] < stored + MIB


def test_versions_are_listed_and_read(site, admin):
    bucket = Bucket(admin, "versions")
    site.json("set", "--versions", "5", "/versions")
    ids = [bucket.put_object(Key="file", Body=body)["VersionId"] for body in (b"one", b"two", b"three")]
    assert [bucket.read("file", VersionId=id) for id in ids] == [b"one", b"two", b"three"]
    assert "Status" not in bucket.get_bucket_versioning()

    listed = list(
        admin.s3.get_paginator("list_object_versions")
        .paginate(Bucket=bucket.name, MaxKeys=2)
        .search("Versions")
    )
    assert [(row["VersionId"], row["IsLatest"]) for row in listed] == [
        (id, id == ids[-1]) for id in ids[::-1]
    ], listed
    assert listed[-1]["ETag"] == f'"{hashlib.md5(b"one").hexdigest()}"'

    bucket.put_object(Key="saved", Body=b"four")
    assert admin.dav("MOVE", "/versions/saved", Destination="/versions/file").status == 204
    assert bucket.read("file", VersionId=ids[0]) == b"one"

    bucket.delete_object(Key="file")
    bucket.put_object(Key="file")
    fails("NoSuchVersion", bucket.get_object, Key="file", VersionId=ids[0])


def test_streaming_uploads_are_verified(admin):
    bucket = Bucket(admin, "streaming")
    url = os.environ["DFS_S3_URL"] + "/streaming/key"
    signer = botocore.auth.SigV4Auth(
        botocore.credentials.Credentials(admin.key, admin.secret), "s3", "us-east-1"
    )

    def put(kind, length, body, **more):
        headers = {
            "X-Amz-Content-SHA256": kind,
            "X-Amz-Decoded-Content-Length": str(length),
            "Content-Encoding": "aws-chunked",
        } | more
        signer.add_auth(signed := botocore.awsrequest.AWSRequest("PUT", url, headers))
        return request("PUT", url, body(signed), dict(signed.headers))

    def with_trailer(data, checksum):
        body = b"%x\r\n%s\r\n0\r\nx-amz-checksum-crc32:%s\r\n\r\n" % (len(data), data, checksum.encode())
        return put(
            "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
            len(data),
            lambda _: body,
            **{"X-Amz-Trailer": "x-amz-checksum-crc32"},
        )

    def chunks(signed):
        signature = signed.headers["Authorization"][-64:]
        body = b""
        for chunk in (b"first", b"second", b""):
            hashes = [hashlib.sha256(part).hexdigest() for part in (b"", chunk)]
            text = "\n".join(
                [
                    "AWS4-HMAC-SHA256-PAYLOAD",
                    signed.context["timestamp"],
                    signer.credential_scope(signed),
                    signature,
                    *hashes,
                ]
            )
            signature = signer.signature(text, signed)
            body += b"%x;chunk-signature=%s\r\n%s\r\n" % (len(chunk), signature.encode(), chunk)
        return body

    data = os.urandom(9 * MIB)
    kind = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"
    assert with_trailer(data, crc32(data)).status == 200
    assert bucket.read("key") == data
    assert "ContentEncoding" not in bucket.head_object(Key="key")
    assert put(kind, 11, chunks).status == 200
    for text, response in [
        (b"BadDigest", with_trailer(b"x", crc32(b"y"))),
        (
            b"SignatureDoesNotMatch",
            put(kind, 11, lambda signed: chunks(signed).replace(b"second", b"forged")),
        ),
        (b"IncompleteBody", put(kind, 11, lambda signed: chunks(signed).partition(b"6;")[0])),
        (b"at most 8 MiB", put(kind, 1 << 30, lambda _: b"40000000;chunk-signature=" + b"0" * 64 + b"\r\n")),
        (b"XAmzContentSHA256Mismatch", put("0" * 64, 1, lambda _: b"x")),
    ]:
        assert text in response.data, response.data
    assert bucket.read("key") == b"firstsecond"


def test_stored_attributes_of_version_1_are_read(admin):
    bucket = Bucket(admin, "formats")
    fixture = json.loads((ROOT / "tests/fixtures/gateway-v1.json").read_text())
    (bucket.dir / "file").write_bytes(b"abc")
    os.utime(bucket.dir / "file", ns=(0, 1_700_000_000_000_000_005))
    for name, value in fixture.items():
        os.setxattr(bucket.dir / "file", name, json.dumps(value).encode())

    got = bucket.get_object(Key="file", ChecksumMode="ENABLED")
    assert (got["ETag"], got["Metadata"], got["TagCount"], got["ChecksumCRC32"]) == (
        f'"{"a" * 32}-2"',
        {"a": "b"},
        1,
        crc32(b"abc"),
    ), got
    assert "set-cookie" not in got["ResponseMetadata"]["HTTPHeaders"]
    assert bucket.read("file", PartNumber=2) == b"c"

    wanted = '<propfind xmlns="DAV:"><prop><colour xmlns="urn:x"/></prop></propfind>'
    assert b">red<" in admin.dav("PROPFIND", "/formats/file", wanted, Depth="0").data


def test_a_refused_range_tells_the_objects_size(admin, bucket):
    bucket.write("empty", b"")
    response = admin.signed("GET", f"/{bucket.name}/empty", headers={"Range": "bytes=0-9"})
    assert (response.status, ElementTree.fromstring(response.data).findtext("ActualObjectSize")) == (416, "0")


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_the_versions_of_a_file_are_deleted_in_any_order(site, bucket, order):
    site.dfs("set", "--versions", "10", f"/{bucket.name}")
    left = {bucket.write("key", body): body for body in (b"a", b"b", b"c")}
    ids = list(left)
    for at in order:
        assert bucket.versions() == list(left)[::-1]
        assert [bucket.read("key", VersionId=one) for one in left] == list(left.values())
        assert (bucket.dir / "key").read_bytes() == list(left.values())[-1]
        bucket.delete_object(Key="key", VersionId=ids[at])
        del left[ids[at]]
    bucket.delete_bucket()


def test_deleted_versions_of_a_file_stay_deleted_after_a_put(site, bucket):
    site.dfs("set", "--versions", "10", f"/{bucket.name}")
    first, kept, last = [bucket.write("key", body) for body in (b"a", b"b", b"c")]
    deleted = bucket.delete_objects(Delete={"Objects": [{"Key": "key", "VersionId": one} for one in (last, first)]})
    assert "Errors" not in deleted

    new = bucket.write("key", b"d")
    assert bucket.versions() == [new, kept]
    assert bucket.read("key", VersionId=kept) == b"b"


def test_a_user_uploads_in_parts_where_she_can_put(admin, ann):
    homes = Bucket.from_mount(admin)
    (homes.dir / "ann").mkdir()
    os.chown(homes.dir / "ann", 1001, 2000)
    bucket = homes.through(ann.s3)
    fails("AccessDenied", bucket.create_multipart_upload, Key="other/key")

    completed, aborted = [bucket.begin_upload(key) for key in ("ann/dir/key", "ann/aborted")]
    assert len(bucket.list_multipart_uploads()["Uploads"]) == 2
    bucket.complete_multipart_upload(**completed)
    bucket.abort_multipart_upload(Key=aborted["Key"], UploadId=aborted["UploadId"])
    assert (bucket.read("ann/dir/key"), os.listdir(homes.dir)) == (b"part", ["ann"])


def test_the_directory_of_uploads_is_no_way_around_a_homes_quota(site, admin, ann):
    homes = Bucket.from_mount(admin)
    (homes.dir / "ann").mkdir()
    os.chown(homes.dir / "ann", 1001, 2000)
    site.dfs("quota", "set", f"/{homes.name}/ann", "--bytes", "1MiB")
    upload = homes.through(ann.s3).begin_upload("ann/dir/key")

    staging = homes.dir / ".dfs-uploads-1001"
    as_ann = ["setpriv", "--reuid=1001", "--regid=2000", "--clear-groups"]
    large = run(*as_ann, "dd", "if=/dev/zero", f"of={staging}/large", "bs=1M", "count=2", "conv=fsync", check=False)
    assert "quota exceeded" in large.stderr

    run(*as_ann, "mkdir", "-p", staging / "tree/below", staging / upload["UploadId"] / "tree/below")
    with further_gateway(site, upload_expiry_s=1):
        wait_for("the sweep has removed it all", lambda: not staging.exists())


def test_unfinished_uploads_count_in_a_homes_quota_but_not_beside_their_object(site, admin, ann):
    homes = Bucket.from_mount(admin)
    (homes.dir / "ann").mkdir()
    os.chown(homes.dir / "ann", 1001, 2000)
    site.dfs("quota", "set", f"/{homes.name}/ann", "--bytes", "4MiB")
    bucket = homes.through(ann.s3)
    data = bytes(3 * MIB)

    def begin(key):
        upload = bucket.begin_upload(key)
        part = {"Key": key, "UploadId": upload["UploadId"], "PartNumber": 1}
        upload["MultipartUpload"]["Parts"][0]["ETag"] = bucket.upload_part(**part, Body=data)["ETag"]
        return upload

    aborted = begin("ann/dir/aborted")
    fails("InvalidRequest", bucket.complete_multipart_upload, **aborted, MpuObjectSize=1)
    fails("QuotaExceeded", bucket.write, key="ann/put", body=data)
    bucket.abort_multipart_upload(Key=aborted["Key"], UploadId=aborted["UploadId"])
    assert os.listdir(homes.dir / "ann") == []

    bucket.complete_multipart_upload(**begin("ann/dir/key"))
    assert (bucket.read("ann/dir/key"), os.listdir(homes.dir / "ann")) == (data, ["dir"])

    fails("QuotaExceeded", begin, key="ann/second")
    with further_gateway(site, upload_expiry_s=1):
        wait_for("the upload has expired", lambda: os.listdir(homes.dir / "ann") == ["dir"])


def begin_in_home(site, admin, ann):
    """Ann may write only below the directory with the quota. Returns the bucket, that directory and an upload."""
    homes = Bucket.from_mount(admin)
    home = homes.dir / "home"
    (home / "ann").mkdir(parents=True)
    os.chown(home / "ann", 1001, 2000)
    site.dfs("quota", "set", f"/{homes.name}/home", "--bytes", "4MiB")
    return homes, home, homes.through(ann.s3).begin_upload("home/ann/key")


def links_in(home):
    return list(home.rglob(".dfs-uploads-*/*"))


@pytest.mark.parametrize("change", ["chmod -R g+w", "chown -R 1002"])
def test_an_abort_frees_a_homes_quota_after_a_change_of_its_permissions(site, admin, ann, change):
    homes, home, upload = begin_in_home(site, admin, ann)
    assert len(links_in(home)) == 1
    run(*change.split(), home)

    homes.through(ann.s3).abort_multipart_upload(Key=upload["Key"], UploadId=upload["UploadId"])
    assert list(home.rglob("*")) == [home / "ann"]


def test_the_sweep_frees_a_homes_quota_of_the_parts_of_ended_uploads(site, admin, ann):
    homes, home, ended = begin_in_home(site, admin, ann)
    site.dfs("snapshot", "create", f"/{homes.name}/home", "during")
    homes.through(ann.s3).abort_multipart_upload(Key=ended["Key"], UploadId=ended["UploadId"])
    site.dfs("snapshot", "restore", f"/{homes.name}/home", "during")
    [orphan] = links_in(home)

    homes.through(ann.s3).begin_upload("home/ann/running")
    homes.write("home/objects/00001")
    homes.write("home/objects/00003")
    for name in ("00002", "00003"):
        (home / "objects" / name).touch()
    (home / "objects").rename(home / f".dfs-uploads-0-{'0' * 44}")
    kept = set(links_in(home)) - {orphan}
    assert len(kept) == 4

    with further_gateway(site, lifecycle_day_s=1):
        wait_for("the sweep has removed the links", lambda: not orphan.parent.exists())
        orphan.parent.mkdir()
        wait_for("the next pass has come", lambda: not orphan.parent.exists())
    assert set(links_in(home)) == kept


def test_the_parts_of_an_ended_upload_do_not_keep_a_bucket(site, admin, ann):
    homes, _, _ = begin_in_home(site, admin, ann)
    fails("BucketNotEmpty", homes.delete_bucket)

    shutil.rmtree(homes.dir / ".dfs-uploads-1001")
    homes.delete_bucket()
    assert not homes.dir.exists()


def test_concurrent_completions_make_one_version(site, admin, bucket):
    bucket.versioned().write("part", bytes(5 * MIB))
    upload = {"Key": "key", "UploadId": bucket.create_multipart_upload(Key="key")["UploadId"]}
    parts = []
    for number in range(1, 41):
        copied = bucket.upload_part_copy(**upload, PartNumber=number, CopySource=f"{bucket.name}/part")
        parts.append({"PartNumber": number, "ETag": copied["CopyPartResult"]["ETag"]})

    def complete(client):
        return client.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})["VersionId"]

    with further_gateway(site) as url, ThreadPoolExecutor(4) as pool:
        answered = set(pool.map(complete, 2 * [bucket, bucket.through(admin.client(url))]))
    assert list(answered) == bucket.versions(Prefix="key")


def test_a_slow_copy_answers_at_once_and_keeps_its_connection_busy(site, admin, bucket):
    bucket.versioned().write("source", os.urandom(8 * MIB))
    copy = {"Bucket": bucket.name, "Key": "copy", "CopySource": f"{bucket.name}/source", "ChecksumAlgorithm": "SHA1"}
    headers = {"x-amz-copy-source": copy["CopySource"], "x-amz-checksum-algorithm": "SHA1"}

    # A new gateway has no cached data, so it waits for the chunk daemon.
    with further_gateway(site) as url:
        link = admin.client(url).generate_presigned_url("copy_object", copy)
        with site.frozen("chunkd-1"):
            response = urllib3.request("PUT", link, headers=headers, preload_content=False, retries=False, timeout=5)
            body = response.read(41)
            assert (response.status, body[-3:]) == (200, b"   ")
        body += response.read()

    assert ElementTree.fromstring(body).findtext("{*}ETag") == bucket.head_object(Key="copy")["ETag"]
    assert bucket.versions(Prefix="copy") == [response.headers["x-amz-version-id"]]
