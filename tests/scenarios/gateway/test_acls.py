"""S3's ACLs are the permissions of the files, and S3 and mounts agree."""

import os

import pytest

from harness.basics import run

from .site import Bucket, User, fails, further_gateway, request

AS_BEN = ["setpriv", "--reuid=1002", "--regid=2000", "--clear-groups"]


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
    bucket = Bucket.from_mount(ann, uid=1001, gid=2000).versioned()
    visitor = bucket.through(ben.s3)
    version = bucket.write("dir/old")
    bucket.write("dir/old")
    assert (mode(bucket.dir), mode(bucket.dir / "dir/old")) == (0o755, 0o644)

    bucket.put_bucket_acl(GrantWrite="id=ben")
    visitor.write("dir/new")
    fails("AccessDenied", visitor.read, key="dir/old")
    fails("AccessDenied", visitor.read, key="dir/old", VersionId=version)

    bucket.put_bucket_acl(ACL="private")
    fails("AccessDenied", visitor.write, key="dir/later")


def test_a_grant_does_not_open_the_versions_of_an_emptied_bucket(ann, ben):
    bucket = Bucket.from_mount(ann, uid=1001, gid=2000).versioned()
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
    bucket.write("s3/ann", ACL="bucket-owner-full-control")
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
    bucket = Bucket.from_mount(ann, uid=1001, gid=2000)
    for number in range(20):
        bucket.write(f"dir/{number}")
    (bucket.dir / "dir/0").chmod(0o600)
    bucket.write("dir/0", b"new")
    assert (bucket.read("dir/0"), (bucket.dir / "dir/0").stat().st_mode & 0o777) == (b"new", 0o600)

    bucket.dir.chmod(0)
    fails("AccessDenied", bucket.write, key="dir/1")
    bucket.dir.chmod(0o755)


@pytest.fixture(scope="module")
def eve(site):
    return User(site, "eve", "--user", "1003:1003")


def readable_by_ben(directory):
    """The contents that a mount shows him below a directory."""
    files = [path for path in directory.rglob("*") if path.is_file()]
    return {run(*AS_BEN, "cat", path, check=False).stdout for path in files} - {""}


def move_in(bucket, name, mode, uid=1001):
    path = bucket.dir.with_name(f"{bucket.name}-{name}")
    path.write_text("salaries")
    path.chmod(mode)
    os.chown(path, uid, 2000)
    path.rename(bucket.dir / name)


def team_bucket(ann):
    bucket = Bucket.from_mount(ann, 0o770, 1001, 2000)
    run("setfacl", "-m", "d:g:2000:rwx,d:o::-", bucket.dir)
    return bucket


def test_a_new_bucket_is_private(ann, ben):
    bucket = Bucket(ann)
    bucket.write("dir/key")
    fails("AccessDenied", bucket.through(ben.s3).read, key="dir/key")
    fails("AccessDenied", bucket.through(ben.s3).names)
    assert readable_by_ben(bucket.dir) == set()
    assert [grant["Grantee"].get("ID") for grant in bucket.get_object_acl(Key="dir/key")["Grants"]] == ["ann"]


def test_a_new_bucket_inherits_a_default_acl_unless_it_asks_for_another(site):
    (site.top / "team").mkdir()
    run("setfacl", "-m", "g:2000:rwx,d:g:2000:rwx", site.top / "team")
    first, second = [User(site, f"member-{uid}", "--path", "/team", "--user", f"{uid}:2000") for uid in (1, 2)]
    shared = Bucket(first)
    closed = Bucket(first, ACL="private")
    for bucket in (shared, closed):
        bucket.write("key")

    assert shared.through(second.s3).read("key") == b"data"
    fails("AccessDenied", closed.through(second.s3).read, key="key")


@pytest.mark.parametrize("has_default_acl", [False, True])
def test_a_private_object_is_private_in_an_open_bucket(ann, ben, has_default_acl):
    bucket = team_bucket(ann) if has_default_acl else Bucket.from_mount(ann, uid=1001, gid=2000)
    for key in ("open", "replaced", "changed"):
        bucket.write(key)
    for key in ("put", "replaced"):
        bucket.write(key, ACL="private")
    bucket.put_object_acl(Key="changed", ACL="private")
    bucket.copy_object(Key="copy", CopySource=f"{bucket.name}/open", ACL="private")
    bucket.complete_multipart_upload(**bucket.begin_upload("parts", ACL="private"))

    assert bucket.through(ben.s3).read("open") == b"data"
    for key in ("put", "replaced", "changed", "copy", "parts"):
        fails("AccessDenied", bucket.through(ben.s3).read, key=key)
    fails("BucketAlreadyOwnedByYou", bucket.create_bucket, ACL="private")


def test_a_grant_of_one_object_opens_no_other(ann, ben, eve):
    bucket = Bucket(ann, ACL="private")
    bucket.write("dir/menu")
    move_in(bucket, "earlier", 0o644)
    bucket.put_object_acl(Key="dir/menu", GrantRead="id=ben")
    move_in(bucket, "later", 0o644)

    visitor = bucket.through(ben.s3)
    assert visitor.read("dir/menu") == b"data"
    for key in ("earlier", "later", "absent"):
        fails("AccessDenied", visitor.read, key=key)
    fails("AccessDenied", bucket.through(eve.s3).read, key="dir/menu")
    assert readable_by_ben(bucket.dir) == set()

    own = Bucket(ben)
    own.copy_object(Key="copy", CopySource=f"{bucket.name}/dir/menu")
    assert own.read("copy") == b"data"


def test_a_grant_ends_with_a_chmod_a_move_or_a_block(site, ann, ben):
    User(site, "anyone", "--user", "65534:65534", "--read-only")
    bucket = Bucket(ann)
    keys = ["closed", "dir/key", "moved", "blocked"]
    for key in keys:
        bucket.write(key, ACL="public-read")

    with further_gateway(site, anonymous="anyone") as url:

        def statuses():
            return [request("GET", f"{url}/{bucket.name}/{key}").status for key in keys]

        assert statuses() == [200] * 4
        (bucket.dir / "closed").chmod(0o600)
        (bucket.dir / "dir").chmod(0o700)
        (bucket.dir / "moved").rename(bucket.dir / "elsewhere")
        keys[2] = "elsewhere"
        assert statuses() == [403, 403, 403, 200]

        bucket.put_public_access_block(PublicAccessBlockConfiguration={"IgnorePublicAcls": True})
        assert statuses() == [403] * 4
    fails("AccessDenied", bucket.through(ben.s3).read, key="blocked")
    fails("NotImplemented", bucket.put_object_acl, Key="dir/key", GrantRead="id=ben")


def test_a_grant_of_the_bucket_opens_no_file_that_it_has_hidden(ann, ben):
    bucket = Bucket(ann, ACL="private")
    modes = [0o644, 0o664, 0o755, 0o640]
    for mode in modes:
        move_in(bucket, f"{mode:o}", mode)
    move_in(bucket, "foreign", 0o644, uid=5)
    fails("AccessDenied", bucket.put_bucket_acl, GrantRead="id=ben")

    bucket.delete_object(Key="foreign")
    bucket.put_bucket_acl(GrantRead="id=ben")
    assert len(bucket.through(ben.s3).names()) == len(modes)
    assert readable_by_ben(bucket.dir) == set()


@pytest.mark.parametrize("has_default_acl", [False, True])
@pytest.mark.parametrize("then", ["put", "delete", "delete the version"])
def test_versions_follow_a_chmod_of_their_file(ann, ben, has_default_acl, then):
    bucket = (team_bucket(ann) if has_default_acl else Bucket.from_mount(ann, 0o777, 1001, 2000)).versioned()
    member = bucket.through(ben.s3)
    versions = [bucket.write("key", body) for body in (b"first", b"second")]
    bucket.begin_upload("unfinished")
    assert [member.read("key", VersionId=one) for one in versions] == [b"first", b"second"]

    (bucket.dir / "key").chmod(0o600)
    assert readable_by_ben(bucket.dir) == set()
    for one in versions:
        fails("AccessDenied", member.read, key="key", VersionId=one)

    if then == "put":
        bucket.write("key", GrantRead="id=gid:2000")
    elif then == "delete":
        bucket.delete_object(Key="key")
    else:
        bucket.delete_object(Key="key", VersionId=versions.pop())
    for one in versions:
        fails("AccessDenied", member.read, key="key", VersionId=one)
    assert readable_by_ben(bucket.dir) <= {"data"}
    assert bucket.read("key", VersionId=versions[0]) == b"first"


def test_a_team_lists_copies_and_undeletes_each_others_versions(ann, ben):
    bucket = team_bucket(ann).versioned()
    member = bucket.through(ben.s3)
    version = bucket.write("key", Tagging="a=b")
    marker = bucket.delete_object(Key="key")["VersionId"]
    assert member.list_object_versions()["Versions"][0]["ETag"] == bucket.list_object_versions()["Versions"][0]["ETag"]

    tags = [{"Key": "c", "Value": "d"}]
    member.put_object_tagging(Key="key", VersionId=version, Tagging={"TagSet": tags})
    member.copy_object(Key="copy", CopySource=f"{bucket.name}/key?versionId={version}")
    member.delete_object(Key="key", VersionId=marker)
    for key in ("key", "copy"):
        assert (bucket.read(key), bucket.get_object_tagging(Key=key)["TagSet"]) == (b"data", tags)


def test_enabling_versioning_again_closes_the_versions_of_an_earlier_release(ann, ben):
    bucket = Bucket.from_mount(ann, 0o777, 1001, 2000).versioned()
    version = bucket.write("key")
    bucket.delete_object(Key="key")
    twin = bucket.dir / f".dfs-uploaded/key/.dfs-upload-f-{version}"
    run("setfacl", "--set", "u::rw,g::r,o::r", twin)
    assert readable_by_ben(bucket.dir) == {"data"}

    bucket.versioned()
    assert readable_by_ben(bucket.dir) == set()
    assert bucket.through(ben.s3).read("key", VersionId=version) == b"data"
