"""S3's ACLs are the permissions of the files, and S3 and mounts agree."""

import os

import pytest

from harness.basics import run

from .site import Bucket, User, fails, further_gateway, request


def mode(path):
    return path.stat().st_mode & 0o777


def test_a_private_bucket_is_closed_in_every_protocol_until_a_grant(ann, ben):
    bucket = Bucket(ann, ACL="private")
    visitor = bucket.through(ben.s3)
    bucket.write("dir/secret", ACL="private")
    bucket.write("dir/granted", GrantRead="id=ben")
    assert visitor.read("dir/granted") == b"data"
    assert "user:1002:r--" in run("getfacl", "-n", bucket.dir / "dir/granted").stdout
    assert ben.dav("GET", f"/{bucket.name}/dir/secret").status == 403
    fails("AccessDenied", visitor.read, key="dir/secret")
    fails("AccessDenied", visitor.names)
    fails("AccessDenied", visitor.put_object_acl, Key="dir/granted", ACL="public-read")

    bucket.write("dir/granted")
    fails("AccessDenied", visitor.read, key="dir/granted")


def test_an_existing_bucket_keeps_its_modes_until_its_owner_sets_an_acl(ann, ben):
    bucket = Bucket(ann).versioned()
    visitor = bucket.through(ben.s3)
    version = bucket.write("dir/old", ACL="private")
    bucket.write("dir/old")
    assert (mode(bucket.dir), mode(bucket.dir / "dir/old")) == (0o755, 0o644)

    bucket.put_bucket_acl(GrantWrite="id=ben")
    visitor.write("dir/new")
    fails("AccessDenied", visitor.read, key="dir/old")
    fails("AccessDenied", visitor.read, key="dir/old", VersionId=version)

    bucket.put_bucket_acl(ACL="private")
    fails("AccessDenied", visitor.write, key="dir/later")


def test_a_grant_does_not_open_the_versions_of_an_emptied_bucket(ann, ben):
    bucket = Bucket(ann).versioned()
    version = bucket.write("key")
    bucket.delete_object(Key="key")
    bucket.put_bucket_acl(GrantWrite="id=ben")
    fails("AccessDenied", bucket.through(ben.s3).read, key="key", VersionId=version)


def test_writers_replace_each_others_private_versions(ann, ben):
    bucket = Bucket(ann, GrantFullControl="id=ben").versioned()
    theirs = bucket.through(ben.s3).write("key")
    assert bucket.versions() == [theirs]
    own = bucket.write("key")
    assert bucket.versions() == [own, theirs]
    fails("AccessDenied", bucket.read, key="key", VersionId=theirs)


def test_a_team_shares_a_bucket_by_its_default_acl(ann, ben):
    bucket = Bucket(ann)
    run("setfacl", "-m", "g:2000:rwx,d:g:2000:rwx,d:o::-", bucket.dir)
    member = bucket.through(ben.s3)
    bucket.write("s3/ann", ACL="private")
    assert ann.dav("MKCOL", f"/{bucket.name}/dav").status == 201
    for key in ("s3/ann", "s3/ben", "dav/ben"):
        member.write(key)

    version = bucket.versioned().write("closed")
    assert member.read("closed", VersionId=version) == b"data"
    (bucket.dir / "closed").chmod(0o600)
    fails("AccessDenied", member.read, key="closed", VersionId=version)


def test_anonymous_reading_needs_the_operator_and_the_owner(site, ann):
    User(site, "public", "--user", "65534:65534", "--read-only")
    bucket = Bucket(ann)
    bucket.write("usual")
    bucket.write("public", ACL="public-read")

    def status(url, key, method="GET"):
        return request(method, f"{url}/{bucket.name}/{key}").status

    assert status(os.environ["DFS_S3_URL"], "public") == 403
    with further_gateway(site, anonymous="ann") as url:
        assert status(url, "public") == 403
    with further_gateway(site, anonymous="public") as url:
        assert [status(url, key) for key in ("public", "usual", "absent", "")] == [200, 403, 403, 403]
        assert status(url, "public", "PUT") == status(url, "public", "DELETE") == 403

        site.dfs("snapshot", "create", f"/{bucket.name}", "earlier")
        assert status(url, ".snapshots/earlier/public") == 403

        ann.dav("PUT", f"/{bucket.name}/public", b"edited")
        bucket.write("public", ACL="private")
        assert status(url, "public") == 403

    bucket.put_public_access_block(PublicAccessBlockConfiguration={"BlockPublicAcls": True})
    fails("AccessDenied", bucket.write, key="public", ACL="public-read")


@pytest.mark.parametrize("syncs", [True, False])
@pytest.mark.parametrize("is_from_s3", [True, False])
def test_an_edit_that_keeps_the_time_changes_the_etag(bucket, is_from_s3, syncs):
    path = bucket.dir / "song"
    if is_from_s3:
        bucket.write("song", b"old title")
    else:
        path.write_bytes(b"old title")
    etags = [bucket.get_object(Key="song")["ETag"]]
    before = path.stat()

    for word in (b"new", b"odd"):
        with path.open("r+b", buffering=0) as file:
            file.write(word)
            if syncs:
                os.fsync(file.fileno())
            os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
            etags.append(bucket.head_object(Key="song")["ETag"])
        assert bucket.read("song", ChecksumMode="ENABLED", IfMatch=etags[-1]) == word + b" title"
    assert len(set(etags)) == 3


def test_a_bucket_with_only_empty_directories_is_empty(bucket):
    (bucket.dir / "a/b").mkdir(parents=True)
    (bucket.dir / "a/file").touch()
    fails("BucketNotEmpty", bucket.delete_bucket)
    assert (bucket.dir / "a/b").exists()

    bucket.delete_object(Key="a/file")
    bucket.delete_bucket()
    assert not bucket.dir.exists()


def test_a_large_listing_follows_each_change(bucket):
    for number in range(400):
        (bucket.dir / str(number)).touch()
    for number in range(4):
        bucket.write(f"put-{number}")
        (bucket.dir / str(number)).rename(bucket.dir / f"moved-{number}")
        assert bucket.names() == sorted(os.listdir(bucket.dir))


def test_an_overwrite_after_many_new_keys_keeps_the_mode_and_follows_the_bucket(ann):
    bucket = Bucket(ann)
    for number in range(20):
        bucket.write(f"dir/{number}")
    (bucket.dir / "dir/0").chmod(0o600)
    bucket.write("dir/0", b"new")
    assert (bucket.read("dir/0"), (bucket.dir / "dir/0").stat().st_mode & 0o777) == (b"new", 0o600)

    bucket.dir.chmod(0)
    fails("AccessDenied", bucket.write, key="dir/1")
    bucket.dir.chmod(0o755)
