"""Object Lock holds against S3, WebDAV, root on a mount and a full cluster."""

import errno
import os
import subprocess
from datetime import UTC, datetime, timedelta

import pytest
from botocore.exceptions import ClientError

from harness.basics import MIB, run, wait_for
from harness.calls import write_synced

from .site import Bucket, User, fails, further_gateway, request, start_site


def locker(site, *options, limit="1GiB", retention="30d", path="/"):
    name = f"locker-{os.urandom(4).hex()}"
    site.top.chmod(0o1777)
    user = User(site, name, "--user", "1001:1001", "--path", path)
    site.dfs("access", "lock", name, "--max-retention", retention, "--max-bytes", limit, *options)
    return user


def locked_bucket(user):
    return Bucket(user, ObjectLockEnabledForBucket=True)


def after(**period):
    return datetime.now(UTC).replace(microsecond=0) + timedelta(**period)


def retained(mode="COMPLIANCE", **period):
    return {"ObjectLockMode": mode, "ObjectLockRetainUntilDate": after(**period or {"days": 1})}


def test_the_admin_limits_who_locks_how_much_and_how_long(site, ann):
    fails("AccessDenied", locked_bucket, user=ann)
    user = locker(site, limit="1MiB")
    fails("InvalidRequest", Bucket(user).write, key="key", **retained())

    bucket = locked_bucket(user)
    fails("AccessDenied", bucket.write, key="long", **retained(days=31))
    version = bucket.write("first", bytes(MIB), **retained())
    fails("QuotaExceeded", bucket.write, key="second", **retained())
    fails("InvalidBucketState", bucket.versioned, status="Suspended")
    assert bucket.versions() == [version]

    site.dfs("access", "revoke", user.name)
    assert site.json("access", "lock", user.name)["locked_bytes"] == MIB


@pytest.mark.parametrize(("mode", "options"), [("COMPLIANCE", []), ("GOVERNANCE", ["--no-bypass"])])
def test_a_retention_can_only_grow(site, mode, options):
    bucket = locked_bucket(locker(site, *options))
    version = {"Key": "key", "VersionId": bucket.write("key", **retained(mode))}
    bypass = version | {"BypassGovernanceRetention": True}
    fails("AccessDenied", bucket.delete_object, **bypass)
    shorter = {"Mode": mode, "RetainUntilDate": after(hours=1)}
    fails("AccessDenied", bucket.put_object_retention, **bypass, Retention=shorter)
    assert bucket.read("key") == b"data"

    longer = {"Mode": mode, "RetainUntilDate": after(days=2)}
    bucket.put_object_retention(**version, Retention=longer)
    assert bucket.get_object_retention(**version)["Retention"] == longer


def test_a_bypass_ends_governance_but_no_legal_hold(site):
    bucket = locked_bucket(locker(site))
    version = {"Key": "key", "VersionId": bucket.write("key", **retained("GOVERNANCE"))}
    bucket.put_object_legal_hold(**version, LegalHold={"Status": "ON"})
    fails("AccessDenied", bucket.delete_object, **version, BypassGovernanceRetention=True)

    bucket.put_object_legal_hold(**version, LegalHold={"Status": "OFF"})
    fails("AccessDenied", bucket.delete_object, **version)
    bucket.delete_object(**version, BypassGovernanceRetention=True)
    bucket.delete_bucket()
    assert "retention=NONE until_ms=0 bypass" in site.dfs("audit").stdout


def test_a_retention_ends_at_its_date(site):
    bucket = locked_bucket(locker(site))
    lock = retained(seconds=10)
    version = bucket.write("key", **lock)

    def is_deleted():
        return "Deleted" in bucket.delete_objects(Delete={"Objects": [{"Key": "key", "VersionId": version}]})

    wait_for("the version can be deleted", is_deleted)
    assert datetime.now(UTC) >= lock["ObjectLockRetainUntilDate"]
    bucket.delete_bucket()


def test_the_default_retention_covers_every_upload_and_cannot_vanish(site):
    bucket = retaining_bucket(locker(site))
    (bucket.dir / ".dfs-upload-settings").chmod(0)

    bucket.write("put")
    bucket.copy_object(Key="copy", CopySource=f"{bucket.name}/put")
    bucket.complete_multipart_upload(**bucket.begin_upload("parts"))
    for key in ("put", "copy", "parts"):
        assert bucket.head_object(Key=key)["ObjectLockRetainUntilDate"] > after(hours=23)

    site.dfs("rm", f"/{bucket.name}/.dfs-upload-settings")
    fails("InvalidBucketState", bucket.write, key="unprotected")


def retaining_bucket(user):
    return with_default_retention(locked_bucket(user))


def with_default_retention(bucket):
    rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}
    bucket.put_object_lock_configuration(ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule})
    return bucket


def check_retained(bucket, keys):
    assert bucket.names() == sorted(keys)
    for key in keys:
        head = bucket.head_object(Key=key)
        assert head["ObjectLockRetainUntilDate"] > after(hours=23), key
        fails("AccessDenied", bucket.delete_object, Key=key, VersionId=head["VersionId"])


def test_the_default_retention_covers_webdav(site):
    user = locker(site)
    bucket = retaining_bucket(user)
    outside = Bucket(user)
    outside.write("dir/deep/file")

    assert user.dav("PUT", f"/{bucket.name}/put", b"data").status == 201
    for method, name in [("COPY", "copied"), ("MOVE", "moved")]:
        assert user.dav(method, f"/{outside.name}/dir", Destination=f"/{bucket.name}/{name}").status == 201

    confined = locker(site, path=f"/{bucket.name}")
    assert confined.dav("PUT", "/confined", b"data").status == 201
    check_retained(bucket, ["put", "confined", "copied/deep/file", "moved/deep/file"])


def test_the_default_retention_covers_the_console(site):
    user = locker(site)
    bucket = retaining_bucket(user)
    outside = Bucket(user)
    for key in ("copied/file", "moved/file", "renamed"):
        outside.write(key)

    source = f"/{outside.name}"
    target = f"/{bucket.name}"
    responses = [
        user.api("PUT", "content", b"data", path=f"{target}/new/whole"),
        user.api("PUT", "upload", b"data", path=f"{target}/resumable", size=4, fingerprint="one"),
        user.api("POST", "copy-entries", path=source, name="copied", to=target),
        user.api("POST", "move-entries", path=source, name="moved", to=target),
        user.api("POST", "move", path=f"{source}/renamed", to=f"{target}/renamed"),
    ]
    assert [response.status for response in responses] == [200] * 5, [response.data for response in responses]
    check_retained(bucket, ["new/whole", "resumable", "copied/file", "moved/file", "renamed"])


AS_LOCKER = ["setpriv", "--reuid=1001", "--regid=1001", "--clear-groups"]


def test_the_default_retention_covers_mounts_and_the_command(site):
    bucket = locked_bucket(locker(site))
    run(*AS_LOCKER, "sh", "-ec", "echo data >earlier", cwd=bucket.dir)
    with_default_retention(bucket)

    run(*AS_LOCKER, "sh", "-ec", "mkdir dir; echo data >dir/written", cwd=bucket.dir)
    (site.work / "local").write_text("data")
    site.dfs("put", site.work / "local", f"/{bucket.name}/put")
    root = User(site, "root-locker", "--user", "0:0")
    site.dfs("access", "lock", root.name, "--max-retention", "2d", "--max-bytes", "1MiB")
    # A later change of another setting does not move the start.
    bucket.put_bucket_tagging(Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})

    def are_locked():
        return all(any(bucket.dir.glob(f".dfs-uploaded/{key}/.dfs-upload-f-*")) for key in ("put", "dir/written"))

    with further_gateway(site, lifecycle_day_s=1):
        wait_for("the sweep has locked the files", are_locked)
    bucket.delete_object(Key="earlier", VersionId="null")
    check_retained(bucket.through(User(site, "admin").s3), ["dir/written", "put"])


@pytest.mark.parametrize("first", ["nothing", "a put", "a delete"])
def test_s3_locks_a_file_from_a_mount_before_it_changes_its_key(site, first):
    bucket = retaining_bucket(locker(site))
    run(*AS_LOCKER, "sh", "-ec", "printf mount >key", cwd=bucket.dir)
    if first == "a put":
        bucket.write("key")
    elif first == "a delete":
        bucket.delete_object(Key="key")

    fails("AccessDenied", bucket.delete_object, Key="key", VersionId="null")
    assert bucket.read("key", VersionId="null") == b"mount"


def test_a_file_whose_lock_is_refused_is_not_stored(site):
    user = locker(site, limit="1MiB")
    bucket = retaining_bucket(user)
    version = bucket.write("old")
    large = bytes(2 * MIB)
    outside = Bucket(user)
    outside.write("dir/large", large)

    source = f"/{outside.name}"
    target = f"/{bucket.name}"
    requests = [
        lambda: user.dav("PUT", f"{target}/new", large),
        lambda: user.dav("PUT", f"{target}/old", large),
        lambda: user.dav("COPY", f"{source}/dir", Destination=f"{target}/copied"),
        lambda: user.dav("MOVE", f"{source}/dir", Destination=f"{target}/moved"),
        lambda: user.dav("MOVE", f"{source}/dir/large", Destination=f"{target}/old"),
        lambda: user.api("PUT", "content", large, path=f"{target}/whole"),
        lambda: user.api("PUT", "upload", large, path=f"{target}/resumable", size=len(large), fingerprint="one"),
        lambda: user.api("POST", "copy-entries", path=source, name="dir", to=f"{target}/copied"),
        lambda: user.api("POST", "move-entries", path=source, name="dir", to=target),
        lambda: user.api("POST", "move", path=f"{source}/dir/large", to=f"{target}/renamed"),
    ]
    for number, send in enumerate(requests):
        response = send()
        assert b"may lock at most" in response.data, (number, response.data)
        assert (bucket.versions(), bucket.read("old")) == ([version], b"data"), number
        assert outside.read("dir/large") == large, number


def test_a_failed_upload_leaves_the_file_of_another_writer(site):
    user = locker(site, limit="1MiB")
    bucket = retaining_bucket(user)
    other = bytes(2 * MIB)

    def body():
        # This is more than the sockets buffer, so the gateway has begun the upload.
        yield bytes(64 * MIB)
        write_synced(bucket.dir / "key", other)
        yield b"end"

    url = f"{os.environ['DFS_WEBDAV_URL']}/{bucket.name}/key"
    assert request("PUT", url, body(), user.basic | {"If-None-Match": "*"}).status == 412
    assert (bucket.dir / "key").read_bytes() == other


def test_a_refused_upload_to_a_file_with_a_webdav_lock_is_not_stored(site):
    user = locker(site, limit="1MiB")
    bucket = retaining_bucket(user)
    bucket.write("key")
    lock = b'<lockinfo xmlns="DAV:"><lockscope><exclusive/></lockscope><locktype><write/></locktype></lockinfo>'
    token = user.dav("LOCK", f"/{bucket.name}/key", lock).headers["Lock-Token"]

    assert b"may lock at most" in user.dav("PUT", f"/{bucket.name}/key", bytes(2 * MIB), If=f"({token})").data
    assert bucket.read("key") == b"data"


@pytest.mark.parametrize("method", ["COPY", "MOVE"])
def test_webdav_replaces_only_an_empty_folder_under_a_default_retention(site, method):
    user = locker(site, limit="1MiB")
    bucket = retaining_bucket(user)
    bucket.write("full/file")
    outside = Bucket(user)
    outside.write("large/file", bytes(2 * MIB))
    outside.write("small/file")

    def send(source, target, **headers):
        return user.dav(method, f"/{outside.name}/{source}", Destination=f"/{bucket.name}/{target}", **headers)

    response = send("large", "full")
    assert bucket.read("full/file") == b"data"
    assert response.status == 409
    assert send("large", "full", Overwrite="F").status == 412

    assert user.dav("MKCOL", f"/{bucket.name}/empty").status == 201
    assert send("small", "empty").status == 204
    check_retained(bucket, ["empty/file", "full/file"])


def test_the_versions_of_a_file_from_a_mount_stay_open_after_an_edit(site):
    bucket = with_default_retention(Bucket.from_mount(locker(site), 0o775, 1001, 1001).versioned())
    member = bucket.through(User(site, "member", "--user", "1005:1001").s3)
    run(*AS_LOCKER, "sh", "-ec", "umask 002; printf one >log", cwd=bucket.dir)

    for _ in range(2):
        # This archives the file as it is.
        fails("AccessDenied", bucket.delete_object, Key="log", VersionId="null")
        run(*AS_LOCKER, "sh", "-ec", "printf more >>log", cwd=bucket.dir)
        assert member.read("log", VersionId="null") == b"one"

    run(*AS_LOCKER, "sh", "-ec", "cp -p log copy; mv copy log", cwd=bucket.dir)
    fails("AccessDenied", member.read, key="log", VersionId="null")


def test_an_identity_that_cannot_lock_deletes_a_file_from_a_mount(site):
    bucket = with_default_retention(Bucket.from_mount(locker(site), 0o777, 1001, 1001).versioned())
    run(*AS_LOCKER, "sh", "-ec", "mkdir -m 755 dir; printf mount | tee key dir/key", cwd=bucket.dir)
    member = bucket.through(User(site, "deleter", "--user", "1006:1006").s3)

    assert member.delete_object(Key="key")["DeleteMarker"]
    assert bucket.names() == ["dir/key"]
    fails("AccessDenied", bucket.delete_object, Key="key", VersionId="null")
    assert bucket.read("key", VersionId="null") == b"mount"

    fails("AccessDenied", member.delete_object, Key="dir/key")
    assert not (bucket.dir / ".dfs-uploaded/dir").exists()


def test_an_identity_that_cannot_lock_stores_nothing_under_a_default_retention(site, admin):
    bucket = retaining_bucket(locker(site))
    assert admin.dav("MKCOL", f"/{bucket.name}/inside").status == 201
    inside = locker(site, path=f"/{bucket.name}/inside")
    (bucket.dir / "inside").chmod(0o777)

    assert admin.dav("PUT", f"/{bucket.name}/file", b"data").status == 403
    assert inside.dav("PUT", "/file", b"data").status == 403
    assert locker(site, retention="1h").dav("PUT", f"/{bucket.name}/file", b"data").status == 403
    assert bucket.names() == []


@pytest.mark.parametrize("key", ["new", "old"])
def test_an_upload_that_a_quota_refuses_leaves_nothing(site, key):
    bucket = locked_bucket(locker(site))
    site.dfs("quota", "set", f"/{bucket.name}", "--bytes", "5MiB")
    versions = [bucket.write("large", bytes(3 * MIB)), bucket.write("old")]
    fails("QuotaExceeded", bucket.write, key=key, body=bytes(3 * MIB), **retained())
    assert (bucket.versions(), bucket.read("old")) == (versions, b"data")


def test_a_restore_neither_ends_a_default_retention_nor_brings_rules_back(site):
    bucket = locked_bucket(locker(site))
    rules = [{"Status": "Enabled", "Prefix": "", "Expiration": {"Days": 1}}]
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": rules})
    site.dfs("snapshot", "create", f"/{bucket.name}", "before")
    bucket.delete_bucket_lifecycle()

    site.dfs("snapshot", "restore", f"/{bucket.name}", "before")
    fails("NoSuchLifecycleConfiguration", bucket.get_bucket_lifecycle_configuration)
    bucket.write("key")

    site.dfs("rm", f"/{bucket.name}/.dfs-upload-settings")
    site.dfs("snapshot", "restore", f"/{bucket.name}", "before")
    fails("NoSuchLifecycleConfiguration", bucket.get_bucket_lifecycle_configuration)
    fails("InvalidBucketState", bucket.write, key="key")
    bucket.put_object_lock_configuration(ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    bucket.write("key")


def test_a_locked_version_survives_root(site, admin):
    bucket = locked_bucket(locker(site))
    site.dfs("snapshot", "create", f"/{bucket.name}", "empty")
    version = bucket.write("dir/key", **retained())
    (twin,) = bucket.dir.glob(".dfs-uploaded/dir/key/*")

    for command in (["chattr", "-i"], ["truncate", "-s0"], ["rm", "-f"], ["shred"], ["chmod", "0"]):
        assert run(*command, twin, check=False).returncode != 0, command
    for path in [twin, *twin.parents[:4]]:
        with pytest.raises(PermissionError):
            path.rename(path.with_name("away"))
    run("chattr", "+A", bucket.dir)

    twin.with_name(twin.name.replace(version, "7" + version[1:])).write_bytes(b"evil")
    (bucket.dir / "dir/key").write_bytes(b"evil")
    moved = admin.dav("MOVE", f"/{bucket.name}", Destination="/away")
    assert moved.status == 403, moved.data
    assert admin.dav("DELETE", f"/{bucket.name}/dir").status == 204
    site.dfs("snapshot", "restore", f"/{bucket.name}", "empty")
    assert run("rm", "-rf", bucket.dir, check=False).returncode != 0
    assert bucket.read("dir/key", VersionId=version) == b"data"
    site.fsck()


def test_a_locked_version_survives_a_full_cluster(sandbox):
    site = start_site(sandbox)
    site.kill("chunkd-1")
    with (site.logs / "small.log").open("w") as log:
        small = os.environ | {"DFS_CHUNKD__CAPACITY": "48MiB"}
        subprocess.Popen(["dfs-chunkd", "--config", site.config("chunkd-1")], env=small, stderr=log)

    bucket = locked_bucket(locker(site))
    data = os.urandom(8 * MIB)
    version = bucket.write("key", data, **retained())
    bucket.delete_object(Key="key")

    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        for number in range(100):
            write_synced(site.top / str(number), bytes(4 * MIB))
    with pytest.raises(ClientError, match="InsufficientStorage"):
        bucket.write("more", data)

    assert bucket.through(User(site, "admin").s3).read("key", VersionId=version) == data
