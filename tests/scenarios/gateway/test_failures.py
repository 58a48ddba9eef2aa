"""No failure is sent as success, and nothing that a client relies on is ignored."""

import os
import re
from concurrent.futures import ThreadPoolExecutor
from xml.etree import ElementTree

import pytest
import urllib3

from harness.basics import MIB, run

from .site import Bucket, fails, request

WINDOWS_DATE = """<propertyupdate xmlns="DAV:"><set><prop>
<Win32LastModifiedTime xmlns="urn:schemas-microsoft-com:">Thu, 01 Jan 1970 00:01:00 GMT</Win32LastModifiedTime>
</prop></set></propertyupdate>"""


@pytest.mark.needs("rclone")
def test_an_unreadable_directory_fails_its_listing(site, admin, ann):
    bucket = Bucket.from_mount(admin)
    bucket.write("photos/one")
    password = run("rclone", "obscure", "--", ann.secret).stdout.strip()
    remote = ["--webdav-url", os.environ["DFS_WEBDAV_URL"], "--webdav-user", ann.key, f"--webdav-pass={password}"]
    mirror = ["rclone", "--retries=1", *remote, "sync", f":webdav:{bucket.name}", site.work / "copy"]
    run(*mirror)

    (bucket.dir / "photos").chmod(0o700)
    assert run(*mirror, check=False).returncode != 0
    assert (site.work / "copy/photos/one").exists()
    fails("AccessDenied", bucket.through(ann.s3).names)


def test_control_characters_leave_listings_valid(admin, bucket):
    for name in ("a\x01", "b\r"):
        (bucket.dir / name).touch()
    assert bucket.names() == ["a\x01", "b\r"]

    assert len(ElementTree.fromstring(admin.dav("PROPFIND", f"/{bucket.name}/", Depth="1").data)) == 3
    for query in ("", "?list-type=2", "?versions"):
        listing = ElementTree.fromstring(admin.signed("GET", f"/{bucket.name}{query}").data)
        assert [key.text for key in listing.findall(".//{*}Key")] == ["a%01", "b\r"]

    upload = {"Key": "c\x01", "UploadId": bucket.create_multipart_upload(Key="c\x01")["UploadId"]}
    part = {"PartNumber": 1, "ETag": bucket.upload_part(**upload, PartNumber=1, Body=b"x")["ETag"]}
    assert bucket.list_parts(**upload)["Key"] == "c%01"
    assert bucket.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})["Key"] == "c%01"

    (bucket.dir.parent / f"{bucket.name}\x01").mkdir()
    assert admin.signed("GET", "/").status == 200
    for query in ("", "?list-type=2", "?versions", "?uploads"):
        assert admin.signed("GET", f"/{bucket.name}%01{query}").status == 200, query

    (bucket.dir.parent / f"{bucket.name}z").mkdir()
    pages = admin.s3.get_paginator("list_buckets").paginate(Prefix=bucket.name, MaxBuckets=1)
    assert [page["Buckets"][0]["Name"].removeprefix(bucket.name) for page in pages] == ["", "%01", "z"]
    for suffix in "\x01z":
        (bucket.dir.parent / f"{bucket.name}{suffix}").rmdir()

    for query in ("versions&key-marker=a&version-id-marker=%01", "uploads&key-marker=a&upload-id-marker=%01"):
        assert admin.signed("GET", f"/{bucket.name}?{query}").status < 500, query


def test_a_date_from_windows_is_set_or_refused(admin, ann):
    bucket = Bucket.from_mount(admin)
    bucket.write("file")
    (bucket.dir / "file").chmod(0o666)
    for user, status in [(ann, b" 403 "), (admin, b" 200 ")]:
        response = user.dav("PROPPATCH", f"/{bucket.name}/file", WINDOWS_DATE)
        assert response.status == 207 and status in response.data
        assert ((bucket.dir / "file").stat().st_mtime == 60) == (user is admin)


@pytest.mark.parametrize(
    ("method", "query", "headers", "status"),
    [
        ("PUT", "", {"x-amz-write-offset-bytes": "4"}, 501),
        ("PUT", "", {"content-range": "bytes 0-0/4"}, 501),
        ("PUT", "", {"x-amz-server-side-encryption-customer-algorithm": "AES256"}, 501),
        ("PUT", "", {"x-amz-checksum-sha512": "AAAA"}, 501),
        ("PUT", "", {"x-amz-expected-bucket-owner": "uid:5"}, 403),
        ("PUT", "", {"x-amz-object-lock-legal-hold": "ON"}, 400),
        ("PUT", "?renameObject", {}, 501),
        ("DELETE", "?retention", {}, 501),
        ("DELETE", "", {"if-match": '"other"'}, 412),
        ("DELETE", "", {"x-amz-if-match-size": "5"}, 412),
    ],
)
def test_a_request_that_is_not_honoured_changes_nothing(admin, bucket, method, query, headers, status):
    bucket.write("key", StorageClass="STANDARD_IA")
    response = admin.signed(method, f"/{bucket.name}/key{query}", headers=headers)
    assert response.status == status
    assert f"<RequestId>{response.headers['x-amz-request-id']}<".encode() in response.data
    assert bucket.read("key") == b"data"


def test_a_condition_of_an_upload_holds_at_its_completion(admin, bucket):
    begun = admin.signed("POST", f"/{bucket.name}/key?uploads", headers={"if-none-match": "*"})
    upload = {"Key": "key", "UploadId": re.search(r"<UploadId>(\w+)", begun.data.decode())[1]}
    part = {"PartNumber": 1, "ETag": bucket.upload_part(**upload, PartNumber=1, Body=b"late")["ETag"]}
    bucket.write("key")
    fails("PreconditionFailed", bucket.complete_multipart_upload, **upload, MultipartUpload={"Parts": [part]})


def test_s3_and_webdav_never_both_win_a_conditional_write(admin, bucket):
    path = f"/{bucket.name}/key"
    with ThreadPoolExecutor(2) as pool:
        for _ in range(40):
            by_s3 = {"If-Match": bucket.put_object(Key="key", Body=b"old")["ETag"]}
            by_dav = {"If-Match": admin.dav("HEAD", path).headers["ETag"]}
            puts = [pool.submit(admin.signed, "PUT", path, b"s3", by_s3), pool.submit(admin.dav, "PUT", path, b"dav", **by_dav)]
            outcome = (*(put.result().status for put in puts), bucket.read("key"))
            assert outcome in [(200, 412, b"s3"), (412, 204, b"dav")]


def test_oversized_xml_is_the_clients_error(admin, bucket):
    assert admin.signed("POST", f"/{bucket.name}?delete", b" " * 5 * MIB).status == 400


def test_webdav_copies_and_moves_into_the_root(site, admin, bucket):
    bucket.write("key")
    assert admin.dav("COPY", f"/{bucket.name}/key", Destination="/copied").status == 201
    assert admin.dav("MOVE", "/copied", Destination="/moved").status == 201
    assert (site.top / "moved").read_bytes() == b"data"


def test_tags_of_a_copy_and_of_a_new_bucket_are_stored(admin):
    tags = [{"Key": "a", "Value": "b"}]
    bucket = Bucket(admin, CreateBucketConfiguration={"Tags": tags})
    assert bucket.get_bucket_tagging()["TagSet"] == tags

    bucket.write("key", Tagging="old=1")
    copy = {"Key": "copy", "CopySource": f"{bucket.name}/key", "Tagging": "a=b"}
    fails("InvalidRequest", bucket.copy_object, **copy, TaggingDirective="COPY")
    bucket.copy_object(**copy)
    assert bucket.get_object_tagging(Key="copy")["TagSet"] == tags


def test_a_directory_key_gets_no_acl_of_its_own(bucket):
    fails("NotImplemented", bucket.write, key="dir/", body=b"", ACL="public-read")
    assert os.listdir(bucket.dir) == []


@pytest.mark.parametrize(
    ("method", "query", "headers", "body", "status"),
    [
        ("PUT", "", {"x-amz-object-lock-retain-until": "2100-01-01T00:00:00Z"}, "", 501),
        ("PUT", "", {"x-amz-tags": "a=b"}, "", 501),
        ("PUT", "", {"if-unmodified-since": "2000-01-01"}, "", 400),
        ("PUT", "?partNumber=1&uploadId={}", {"x-amz-tagging": "a=b"}, "", 501),
        ("PUT", "?partNumber=1&uploadId={}", {"if-none-match": "*"}, "", 412),
        ("GET", "?tagging", {"if-match": "other"}, "", 501),
        ("PUT", "?tagging", {}, "<Tagging><TagSet><tag><Key>a</Key></tag></TagSet></Tagging>", 400),
    ],
)
def test_an_option_is_not_dropped(admin, bucket, method, query, headers, body, status):
    bucket.write("key")
    query = query.format(bucket.create_multipart_upload(Key="key")["UploadId"])
    assert admin.signed(method, f"/{bucket.name}/key{query}", body.encode(), headers).status == status
    assert bucket.read("key") == b"data"


def test_a_misspelt_public_access_block_is_refused(admin, bucket):
    xml = "<PublicAccessBlockConfiguration><BlockPublicACLs>true</BlockPublicACLs></PublicAccessBlockConfiguration>"
    assert admin.signed("PUT", f"/{bucket.name}?publicAccessBlock", xml.encode()).status == 400


def test_the_condition_of_a_form_holds(admin, bucket):
    bucket.write("key")

    def post(fields, headers):
        form = admin.s3.generate_presigned_post(bucket.name, "key", dict(fields), [fields] if fields else [])
        body, kind = urllib3.encode_multipart_formdata(form["fields"] | {"file": ("name", b"new")})
        return request("POST", form["url"], body, headers | {"Content-Type": kind}).status

    condition = {"If-None-Match": "*"}
    assert [post(condition, {}), post({}, condition)] == [412, 501]
    assert bucket.read("key") == b"data"


def test_a_host_name_that_may_hold_the_bucket_is_refused(admin, bucket):
    host = {"Host": f"{bucket.name}.s3.test"}
    assert admin.signed("PUT", f"/{bucket.name}/key", b"data", host).status == 400
    assert bucket.names() == []
