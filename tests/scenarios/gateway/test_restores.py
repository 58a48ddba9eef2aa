"""A bucket that is restored has the settings that it had."""

import pytest

from harness.basics import run

from .site import Bucket, fails
from .test_object_lock import after, locker, retaining_bucket

RULES = [{"ID": "old", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 9}}]


def with_rules(bucket):
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": RULES})
    return bucket


@pytest.mark.parametrize("source", ["trash", "snapshot"])
@pytest.mark.parametrize("protocol", ["s3", "webdav", "console"])
def test_a_removed_bucket_returns_with_its_rules_and_its_default_retention(site, source, protocol):
    user = locker(site)
    bucket = with_rules(retaining_bucket(user))
    site.dfs("snapshot", "create", "/", bucket.name)
    site.dfs("rm", "-r", f"/{bucket.name}")

    if source == "trash":
        site.dfs("trash", "restore", f"/{bucket.name}")
    else:
        site.dfs("snapshot", "restore", "/", bucket.name, bucket.name)
    assert bucket.get_bucket_lifecycle_configuration()["Rules"] == RULES

    if protocol == "s3":
        bucket.write("key")
    elif protocol == "webdav":
        assert user.dav("PUT", f"/{bucket.name}/key", b"data").status == 201
    else:
        assert user.api("PUT", "content", b"data", path=f"/{bucket.name}/key").status == 200
    assert bucket.head_object(Key="key")["ObjectLockRetainUntilDate"] > after(hours=23)


def test_a_bucket_that_its_user_has_restored_keeps_its_versions_on_a_mount(site, ann):
    bucket = Bucket.from_mount(ann, uid=1001, gid=2000).versioned()
    versions = [bucket.write("key", body) for body in (b"first", b"second")]
    as_ann = ["--credential", site.work / f"{ann.name}.credential"]
    site.dfs(*as_ann, "rm", "-r", f"/{bucket.name}")
    site.dfs(*as_ann, "trash", "restore", f"/{bucket.name}")

    assert run("rm", "-rf", bucket.dir, check=False).returncode != 0
    assert bucket.versions() == versions[::-1]


def test_a_deleted_bucket_returns_with_its_rules(site, bucket):
    with_rules(bucket).delete_bucket()
    site.dfs("trash", "restore", "--all", f"/{bucket.name}")
    assert bucket.get_bucket_lifecycle_configuration()["Rules"] == RULES


def test_the_trash_brings_no_deleted_rules_back(site, bucket):
    with_rules(bucket).delete_bucket_lifecycle()
    assert not (bucket.dir / ".dfs-upload-settings").exists()

    site.dfs("rm", "-r", f"/{bucket.name}")
    site.dfs("trash", "restore", "--all", f"/{bucket.name}")
    fails("NoSuchLifecycleConfiguration", bucket.get_bucket_lifecycle_configuration)


def test_a_copy_of_a_bucket_gets_no_rules_from_a_restore(site, admin, bucket):
    name = f"{bucket.name}-copy"
    run("cp", "-a", with_rules(bucket).dir, site.top / name)
    site.dfs("rm", "-r", f"/{name}")

    site.dfs("trash", "restore", f"/{name}")
    fails("NoSuchLifecycleConfiguration", Bucket(admin, name).get_bucket_lifecycle_configuration)
