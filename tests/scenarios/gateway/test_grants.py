"""A grant of S3 reaches its grantee and nobody else, whatever a mount does to its records."""

import json
import os
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.basics import fetch, run, wait_for

from .site import Bucket, User, fails, start_site
from .test_acls import AS_BEN, mode, move_in, readable_by_ben, team_bucket

RECORD = "user.s3.v1"
FOR_BUCKET_OWNER = "bucket-owner-full-control"


@pytest.fixture(scope="module")
def cat(site):
    """A third member of the team."""
    return User(site, "cat", "--user", "1004:2000")


def claim_as_ben(path, **keys):
    record = json.loads(os.getxattr(path, RECORD)) if RECORD in os.listxattr(path) else {}
    run(*AS_BEN, "setfattr", "-n", RECORD, "-v", "0x" + json.dumps(record | keys).encode().hex(), path)


def twin(bucket, key, version):
    return bucket.dir / f".dfs-uploaded/{key}/.dfs-upload-f-{version}"


@pytest.mark.needs("setfattr")
def test_a_writer_of_a_file_cannot_share_it(ann, ben):
    bucket = Bucket.from_mount(ann, uid=1001, gid=2000)
    bucket.write("key")
    path = bucket.dir / "key"
    path.chmod(0o664)
    place = json.loads(os.getxattr(path, RECORD))["content"]["place"]
    claim_as_ben(path, granted=True, sharing={"place": place, "grantees": ["authenticated"]})

    bucket.put_bucket_acl(ACL="private")
    fails("AccessDenied", bucket.through(ben.s3).read, key="key")
    bucket.put_bucket_acl(GrantRead="id=ben")
    fails("AccessDenied", bucket.through(ben.s3).read, key="key")


def test_a_writer_of_a_bucket_shares_nothing_beyond_its_acl(ann, ben, cat):
    bucket = Bucket(ann, GrantWrite="id=ben")
    writer = bucket.through(ben.s3)
    fails("NotImplemented", writer.write, key="key", ACL="authenticated-read")
    writer.write("for-ann", ACL="bucket-owner-read")

    bucket.put_bucket_acl(GrantWrite="id=ben", GrantRead="id=uid:1004")
    writer.write("key", GrantRead="id=uid:1004")
    assert bucket.through(cat.s3).read("key") == b"data"

    bucket.put_bucket_acl(ACL="private")
    fails("AccessDenied", bucket.through(cat.s3).read, key="key")
    assert bucket.read("for-ann") == b"data"


def test_a_grant_outlasts_an_undelete_and_a_rename_of_the_bucket(ann, ben):
    bucket = Bucket(ann).versioned()
    bucket.write("dir/key", GrantRead="id=ben")
    bucket.delete_object(Key="dir/key", VersionId=bucket.delete_object(Key="dir/key")["VersionId"])
    bucket.name += "-renamed"
    bucket.dir.rename(bucket.dir.with_name(bucket.name))
    assert bucket.through(ben.s3).read("dir/key") == b"data"


def test_a_grant_of_an_earlier_release_outlasts_the_buckets_acl(ann, ben, cat):
    bucket = Bucket(ann)
    for key, entry in [("dir/read", "u:1002:r"), ("full", "u:1002:rw"), ("all", "g::r,o::r")]:
        bucket.write(key)
        run("setfacl", "-m", entry, bucket.dir / key)
        os.setxattr(bucket.dir / key, RECORD, b'{"granted":true}')
    move_in(bucket, "ungranted", 0o644)
    bucket.dir.chmod(0o711)

    bucket.put_bucket_acl(ACL="private")
    assert mode(bucket.dir) == 0o700
    assert [bucket.through(ben.s3).read(key) for key in ("dir/read", "full", "all")] == [b"data"] * 3
    for key in ("dir/read", "full", "ungranted"):
        fails("AccessDenied", bucket.through(cat.s3).read, key=key)


def test_a_chmod_leaves_a_version_open_only_to_its_grantees(ann, ben, cat):
    bucket = team_bucket(ann).versioned()
    writer = bucket.through(ben.s3)
    member = bucket.through(cat.s3)
    first, _ = [writer.write("key", ACL=FOR_BUCKET_OWNER) for _ in range(2)]
    assert member.read("key", VersionId=first) == b"data"

    (bucket.dir / "key").chmod(0o600)
    for change in (lambda: None, lambda: writer.delete_object(Key="key")):
        change()
        fails("AccessDenied", member.read, key="key", VersionId=first)
        assert bucket.read("key", VersionId=first) == b"data"


@pytest.mark.parametrize("change", ["rm key", "mv key away", "mv other key", "rm key; echo new >key"])
@pytest.mark.parametrize("then", ["put", "delete", "delete the latest"])
def test_a_chmod_outlasts_its_file(ann, ben, change, then):
    bucket = team_bucket(ann).versioned()
    member = bucket.through(ben.s3)
    versions = [bucket.write("key") for _ in range(2)]
    bucket.write("other")
    (bucket.dir / "key").chmod(0o600)

    run(*AS_BEN, "sh", "-ec", change, cwd=bucket.dir)
    for version in versions:
        fails("AccessDenied", member.read, key="key", VersionId=version)

    if then == "put":
        member.write("key")
    elif then == "delete":
        member.delete_object(Key="key")
    else:
        bucket.delete_object(Key="key", VersionId=versions.pop())
    for version in versions:
        fails("AccessDenied", member.read, key="key", VersionId=version)
        assert bucket.read("key", VersionId=version) == b"data"


def test_versions_stay_open_after_an_edit_and_their_owner_shares_them_after_a_removal(ann, ben):
    bucket = team_bucket(ann).versioned()
    member = bucket.through(ben.s3)
    version = bucket.write("key")
    (bucket.dir / "key").write_bytes(b"edit")
    assert member.read("key", VersionId=version) == b"data"

    (bucket.dir / "key").unlink()
    bucket.put_object_acl(Key="key", VersionId=version, GrantRead="id=gid:2000")
    assert member.read("key", VersionId=version) == b"data"


def test_versions_keep_the_denial_of_a_member_after_a_delete(ann, ben, cat):
    bucket = team_bucket(ann).versioned()
    version = bucket.write("key")
    run("setfacl", "-m", "u:1002:-", bucket.dir / "key")

    bucket.delete_object(Key="key")
    fails("AccessDenied", bucket.through(ben.s3).read, key="key", VersionId=version)
    assert bucket.through(cat.s3).read("key", VersionId=version) == b"data"


def master_metric(name):
    _, metrics = fetch(os.environ["DFS_METRICS_URLS"].split(",")[0])
    return int(re.search(rf"^{name} (\d+)", metrics, re.MULTILINE)[1])


def test_a_version_stays_closed_if_its_file_goes_during_the_request(sandbox):
    site = start_site(sandbox, settings={"session_ttl_s": 60})
    site.top.chmod(0o1777)
    bucket = team_bucket(User(site, "ann", "--user", "1001:2000")).versioned()
    ben = User(site, "ben", "--user", "1002:2000")
    version = bucket.write("key")
    (bucket.dir / "key").chmod(0o600)
    fails("AccessDenied", bucket.through(ben.s3).read, key="key", VersionId=version)

    # The request finds the key's file, and then waits for a stopped mount's lease on the version.
    holder = site.mount("holder", f"subdir=/{bucket.name}/.dfs-uploaded/key")
    command = ["dd", f"of={holder / twin(bucket, 'key', version).name}", "conv=notrunc", "bs=4", "status=none"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0) as writer, ThreadPoolExecutor() as pool:
        writer.stdin.write(b"data")
        positions = Path(f"/proc/{writer.pid}/fdinfo/1")
        wait_for("the write is buffered", lambda: positions.read_text().startswith("pos:\t4\n"))

        with site.frozen("holder"):
            recalls = master_metric("dfs_master_lease_recalls_total")
            response = pool.submit(ben.signed, "GET", f"/{bucket.name}/key?versionId={version}")
            wait_for("the request waits", lambda: master_metric("dfs_master_lease_recalls_total") > recalls)

            site.dfs("rm", f"/{bucket.name}/key")
            wait_for("the file is in the trash", lambda: master_metric("dfs_cluster_trash_bytes") > 0)
            assert not response.done()
        assert response.result().status in (403, 503), response.result().data


@pytest.mark.needs("setfattr")
def test_a_member_cannot_claim_a_grant_of_a_version(ann, ben):
    bucket = team_bucket(ann).versioned()
    first, _ = [bucket.write("key") for _ in range(2)]
    (bucket.dir / "key").chmod(0o600)
    claim_as_ben(twin(bucket, "key", first), granted=True)
    fails("AccessDenied", bucket.through(ben.s3).read, key="key", VersionId=first)


@pytest.mark.parametrize("to", ["another key", "another bucket"])
def test_a_moved_version_is_closed_to_the_team(ann, ben, to):
    bucket = team_bucket(ann).versioned()
    version = bucket.write("key")
    (bucket.dir / "key").chmod(0o600)

    target, key = (bucket, "other") if to == "another key" else (Bucket(ben).versioned(), "key")
    run(*AS_BEN, "mv", twin(bucket, "key", version).parent, twin(target, key, version).parent)
    target.versioned()
    fails("AccessDenied", target.through(ben.s3).read, key=key, VersionId=version)


def test_a_team_reads_the_versions_of_a_renamed_bucket(ann, ben):
    bucket = team_bucket(ann).versioned()
    first, _ = [bucket.write("dir/key") for _ in range(2)]
    bucket.name += "-renamed"
    bucket.dir.rename(bucket.dir.with_name(bucket.name))
    assert bucket.through(ben.s3).read("dir/key", VersionId=first) == b"data"


@pytest.mark.parametrize("acl", ["private", "a grant", "a private put"])
def test_versions_that_an_acl_has_closed_stay_closed_after_a_delete(ann, ben, acl):
    bucket = team_bucket(ann).versioned()
    first, _ = [bucket.write("key") for _ in range(2)]
    if acl == "private":
        bucket.put_object_acl(Key="key", ACL="private")
    elif acl == "a grant":
        grant = {"Grantee": {"Type": "CanonicalUser", "ID": "uid:1004"}, "Permission": "READ"}
        run("setfacl", "-m", "u:1004:x", bucket.dir)
        bucket.put_object_acl(Key="key", AccessControlPolicy={"Grants": [grant]})
    else:
        bucket.write("key", ACL="private")

    bucket.delete_object(Key="key")
    fails("AccessDenied", bucket.through(ben.s3).read, key="key", VersionId=first)


def test_a_grant_to_the_buckets_owner_keeps_the_usual_mode(ann, ben, cat):
    bucket = Bucket.from_mount(ann, 0o777, 1001, 2000)
    for writer, key in [(ann, "own"), (ben, "other")] * 2:
        bucket.through(writer.s3).write(key, ACL=FOR_BUCKET_OWNER)
        assert bucket.through(cat.s3).read(key) == b"data"
    assert mode(bucket.dir / "own") == 0o644

    bucket.write("own", GrantRead="id=cat")
    bucket.write("own", ACL=FOR_BUCKET_OWNER)
    fails("AccessDenied", bucket.through(cat.s3).read, key="own")


def test_a_copy_of_a_version_is_as_open_as_that(ann, ben):
    bucket = team_bucket(ann).versioned()
    source = f"{bucket.name}/key?versionId={bucket.write('key')}"
    upload = {"Key": "parts", "UploadId": bucket.create_multipart_upload(Key="parts")["UploadId"]}
    etag = bucket.upload_part_copy(**upload, PartNumber=1, CopySource=source)["CopyPartResult"]["ETag"]
    bucket.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    assert (mode(bucket.dir / "parts"), bucket.through(ben.s3).read("parts")) == (0o660, b"data")


def test_level_7_stores_nothing_that_an_earlier_gateway_misreads(sandbox):
    site = start_site(sandbox, settings={"initial_level": 7})
    site.top.chmod(0o1777)
    ann = User(site, "ann", "--user", "1001:2000")
    shared = team_bucket(ann).versioned()
    version = shared.write("key")
    shared.delete_object(Key="key")
    assert mode(twin(shared.versioned(), "key", version)) == 0o660

    plain = Bucket(ann)
    site.dfs("set", "--versions", "5", f"/{plain.name}")
    first, last = [plain.write("key", body) for body in (b"a", b"b")]
    assert b"dfs cluster upgrade" in ann.signed("DELETE", f"/{plain.name}/key?versionId={first}").data
    assert plain.versions() == [last, first]

    site.dfs("cluster", "upgrade")
    wait_for("the gateway seals the version", lambda: not readable_by_ben(shared.versioned().dir))
    plain.delete_object(Key="key", VersionId=first)
    assert plain.versions() == [last]
