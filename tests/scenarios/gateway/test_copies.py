"""A copy is closed to every user whom its source shuts out, in each protocol."""

import os

import pytest

from harness.basics import run

from .site import Bucket
from .test_acls import AS_BEN, team_bucket

PROTOCOLS = ["s3", "parts", "webdav", "console"]


def copy(user, protocol, bucket, name):
    """From the directory `from` to the directory `to`."""
    source = f"{bucket.name}/from/{name}"
    key = f"to/{name}"
    if protocol == "s3":
        bucket.copy_object(Key=key, CopySource=source)
    elif protocol == "parts":
        upload = {"Key": key, "UploadId": bucket.create_multipart_upload(Key=key)["UploadId"]}
        etag = bucket.upload_part_copy(**upload, PartNumber=1, CopySource=source)["CopyPartResult"]["ETag"]
        bucket.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    elif protocol == "webdav":
        assert user.dav("COPY", f"/{source}", Destination=f"/{bucket.name}/{key}").status == 201
    else:
        folders = {"path": f"/{bucket.name}/from", "to": f"/{bucket.name}/to"}
        assert user.api("POST", "copy-entries", name=name, **folders).status == 200


def ben_reads(path):
    assert path.exists()
    return run(*AS_BEN, "cat", path, check=False).returncode == 0


@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize("has_default_acl", [False, True])
def test_a_copy_is_closed_to_whom_its_source_denies(ann, protocol, has_default_acl):
    bucket = team_bucket(ann) if has_default_acl else Bucket.from_mount(ann, uid=1001, gid=2000)
    acls = {
        "open": ("u:7:r,g::r,o::r", 2000, True),
        "user": ("u:1002:-,g::r,o::r", 2000, False),
        "user-in-group": ("u:1002:-,g::r,o::-", 2000, False),
        "group": ("g:2000:-,g::r,o::r", 3000, False),
        "owning-group": ("u:7:r,g::-,o::r", 2000, False),
    }
    bucket.write("to/other")
    for name, (acl, gid, is_readable) in acls.items():
        source = bucket.dir / "from" / name
        bucket.write(f"from/{name}")
        os.chown(source, 1001, gid)
        run("setfacl", "--set", f"u::rw,{acl}", source)

        copy(ann, protocol, bucket, name)
        assert (ben_reads(source), ben_reads(bucket.dir / "to" / name)) == (is_readable, is_readable), name


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_user_whom_the_source_denies_cannot_change_the_copy(ann, protocol):
    bucket = team_bucket(ann)
    run("setfacl", "-m", "d:u:1002:rwx", bucket.dir)
    for key in ("from/file", "to/other"):
        bucket.write(key)
    run("setfacl", "--set", "u::rw,u:1002:-,g::r,o::r", bucket.dir / "from/file")

    copy(ann, protocol, bucket, "file")
    assert (bucket.dir / "to/file").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("protocol", ["webdav", "console"])
def test_the_copy_of_a_folder_is_closed_to_whom_that_denies(ann, protocol):
    bucket = Bucket.from_mount(ann, uid=1001, gid=2000)
    for key in ("from/dir/file", "to/other"):
        bucket.write(key)
    run("setfacl", "-m", "u:1002:-", bucket.dir / "from/dir")

    copy(ann, protocol, bucket, "dir")
    assert not ben_reads(bucket.dir / "to/dir/file")


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_copy_stays_shared_if_its_default_acl_denies_the_same(ann, protocol):
    bucket = team_bucket(ann)
    run("setfacl", "-m", "d:u:7:-,d:g::-", bucket.dir)
    for key in ("from/file", "to/other"):
        bucket.write(key)

    copy(ann, protocol, bucket, "file")
    assert ben_reads(bucket.dir / "to/file")
