"""S3's versioning, and its lifecycle rules."""

import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.basics import size, wait_for

from .site import Bucket, User, fails, further_gateway, start_site

SOON = "<Status>Enabled</Status><Expiration><Days>1</Days></Expiration>"


@pytest.fixture
def bucket(ann):
    return Bucket(ann).versioned()


@pytest.mark.parametrize("key", ["key", "a/b/key"])
def test_a_delete_adds_a_marker_and_deleting_that_undoes_it(bucket, key):
    first, second = [bucket.write(key, body, Metadata={"n": body}) for body in ("1", "2")]
    marker = bucket.delete_object(Key=key)["VersionId"]
    fails("NoSuchKey", bucket.get_object, Key=key)
    fails("MethodNotAllowed", bucket.get_object, Key=key, VersionId=marker)
    fails("BucketNotEmpty", bucket.delete_bucket)
    assert (bucket.names(), bucket.versions(), bucket.versions("DeleteMarkers")) == ([], [second, first], [marker])

    assert bucket.delete_object(Key=key, VersionId=marker)["DeleteMarker"]
    assert (bucket.dir / key).read_bytes() == b"2"
    bucket.delete_object(Key=key, VersionId=second)
    head = bucket.head_object(Key=key)
    assert (head["VersionId"], head["Metadata"]) == (first, {"n": "1"})
    fails("NoSuchVersion", bucket.get_object, Key=key, VersionId=second)

    bucket.delete_object(Key=key, VersionId=first)
    bucket.delete_bucket()


def test_suspension_replaces_only_the_null_version(ann):
    bucket = Bucket(ann)
    bucket.write("key", b"before")
    kept = bucket.versioned().write("key", b"kept")
    assert bucket.read("key", VersionId="null") == b"before"

    bucket.versioned("Suspended").write("key", b"after")
    assert bucket.versions() == ["null", kept]
    assert bucket.read("key", VersionId="null") == b"after"

    bucket.delete_object(Key="key")
    assert (bucket.versions(), bucket.versions("DeleteMarkers")) == ([kept], ["null"])
    bucket.delete_object(Key="key", VersionId="null")
    assert bucket.read("key") == b"kept"


def test_no_count_limits_the_versions_and_pages_omit_none(site, bucket):
    site.dfs("set", "--versions", "2", f"/{bucket.name}")
    counts = {"a": size(1100, 12), "a\x01": 1, "a b": 2, "b/": 1, "b/c": 2}
    wanted = [one for key, count in counts.items() for one in reversed([bucket.write(key, b"") for _ in range(count)])]
    for page in (3, 1000):
        assert bucket.versions(MaxKeys=page) == wanted
    assert bucket.list_object_versions(Prefix="b", Delimiter="/")["CommonPrefixes"] == [{"Prefix": "b/"}]


def test_versions_survive_mounts_and_webdav(ann, bucket):
    path = bucket.dir / "key"
    changes = [
        lambda: path.write_bytes(b"edit"),
        path.unlink,
        lambda: ann.dav("PUT", f"/{bucket.name}/key", b"new"),
        lambda: path.rename(bucket.dir / "moved"),
    ]
    for change in changes:
        version = bucket.write("key")
        change()
        assert bucket.read("key", VersionId=version) == b"data"

    assert bucket.head_object(Key="moved")["VersionId"] != version
    assert b"edit" in [bucket.read("key", VersionId=one) for one in bucket.versions(Prefix="key")]
    assert ann.dav("DELETE", f"/{bucket.name}").status == 409
    assert ann.api("POST", "delete", path=f"/{bucket.name}").status == 409
    assert bucket.names() == ["moved"]

    assert ann.dav("MKCOL", "/parent").status == 201
    below = bucket.dir.rename(bucket.dir.with_name("parent") / "bucket")
    assert ann.dav("DELETE", "/parent").status == 409
    assert (below / "moved").exists()


def test_a_restore_keeps_later_versions_and_settings(site, bucket):
    deleted = bucket.write("key", b"old")
    site.dfs("snapshot", "create", f"/{bucket.name}", "before")
    later = {key: bucket.write(key, b"new") for key in ("key", "dir/other")}
    bucket.delete_object(Key="key", VersionId=deleted)
    bucket.put_public_access_block(PublicAccessBlockConfiguration={"IgnorePublicAcls": True})
    bucket.dir.chmod(0o700)

    site.dfs("snapshot", "restore", f"/{bucket.name}", "before")
    assert (bucket.names(), bucket.read("key", VersionId=deleted), bucket.read("key")) == (["key"], b"old", b"old")
    assert [bucket.read(key, VersionId=version) for key, version in later.items()] == [b"new", b"new"]
    assert bucket.get_public_access_block()["PublicAccessBlockConfiguration"]["IgnorePublicAcls"]
    assert bucket.dir.stat().st_mode & 0o777 == 0o700


def test_a_restored_object_gets_a_new_period(site, ann, short_days):
    days = 3
    bucket = Bucket(ann)
    bucket.write("key")
    site.dfs("snapshot", "create", f"/{bucket.name}", "before")
    set_rules(bucket, {"Expiration": {"Days": days}})
    wait_for("the object expires", lambda: not bucket.names())

    began = time.monotonic()
    site.dfs("snapshot", "restore", f"/{bucket.name}", "before")
    wait_for("it expires again", lambda: not bucket.names())
    assert time.monotonic() - began >= days


def test_a_renamed_bucket_keeps_its_ids(bucket):
    version = bucket.write("key")
    bucket.name += "-renamed"
    bucket.dir.rename(bucket.dir.with_name(bucket.name))
    assert bucket.versions() == [version]


def test_a_read_only_file_from_a_mount_becomes_a_version(bucket):
    (bucket.dir / "key").write_bytes(b"fixed")
    os.chown(bucket.dir / "key", 1001, 2000)
    (bucket.dir / "key").chmod(0o444)
    bucket.delete_object(Key="key")
    assert bucket.read("key", VersionId="null") == b"fixed"


def test_a_refused_undelete_keeps_its_marker(site, bucket):
    bucket.write("key", bytes(100_000))
    marker = bucket.delete_object(Key="key")["VersionId"]
    site.dfs("quota", "set", f"/{bucket.name}", "--bytes", "90000")
    fails("QuotaExceeded", bucket.delete_object, Key="key", VersionId=marker)
    assert bucket.versions("DeleteMarkers") == [marker]


def test_two_gateways_delete_all_versions_at_once(site, ann, bucket):
    versions = [bucket.write("dir/key") for _ in range(16)]
    with further_gateway(site) as url, ThreadPoolExecutor(4) as pool:
        both = 8 * [bucket, bucket.through(ann.client(url))]
        list(pool.map(lambda one, version: one.delete_object(Key="dir/key", VersionId=version), both, versions[::-1]))
    assert bucket.versions() == bucket.names() == []


def set_rules(bucket, *rules):
    complete = [{"Status": "Enabled", "Filter": {}} | rule for rule in rules]
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": complete})


@pytest.fixture
def short_days(site):
    """Two gateways sweep each second, which they take for a day."""
    with further_gateway(site, 7400, lifecycle_day_s=1), further_gateway(site, 7410, lifecycle_day_s=1):
        yield


def test_rules_expire_only_what_they_select(ann, short_days):
    bucket = Bucket(ann)
    for key in ("disabled", "late", "tmp-not", "tmp/a/b"):
        bucket.write(key)
    bucket.write("z-tagged", Tagging="kind=scratch")
    for key in ("tmp/upload", "upload"):
        bucket.begin_upload(key)

    soon = {"Expiration": {"Days": 1}}
    set_rules(
        bucket,
        {"Prefix": "tmp/", "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}} | soon,
        {"Filter": {"Tag": {"Key": "kind", "Value": "scratch"}}} | soon,
        {"Status": "Disabled"} | soon,
        {"ID": "late", "Filter": {"Prefix": "late"}, "Expiration": {"Days": 9999}},
    )
    assert 'rule-id="late"' in bucket.head_object(Key="late")["Expiration"]
    wait_for("the upload expires", lambda: len(bucket.list_multipart_uploads()["Uploads"]) == 1)
    wait_for("the objects expire", lambda: not {"tmp/a/b", "z-tagged"} & {*bucket.names()})
    assert bucket.names() == ["disabled", "late", "tmp-not"]


def test_old_versions_and_lone_markers_expire(bucket, short_days):
    kept = [bucket.write("kept") for _ in range(5)]
    marked = bucket.write("marked")
    bucket.write("gone")
    bucket.delete_object(Key="gone")

    old = {"NoncurrentDays": 1}
    set_rules(
        bucket,
        {"Prefix": "kept", "NoncurrentVersionExpiration": old | {"NewerNoncurrentVersions": 2}},
        {"Prefix": "marked", "Expiration": {"Days": 1}},
        {"Prefix": "gone", "NoncurrentVersionExpiration": old, "Expiration": {"ExpiredObjectDeleteMarker": True}},
    )
    wait_for("the lone marker expires", lambda: not bucket.versions("DeleteMarkers", Prefix="gone"))
    wait_for("the versions expire", lambda: bucket.names() == ["kept"] and len(bucket.versions()) <= 4)
    assert bucket.versions() == [*kept[:1:-1], marked]


def test_a_version_is_noncurrent_from_the_rename_that_replaces_it(bucket, short_days):
    days = 4
    replaced = bucket.write("live/key")
    bucket.write("staged/key")
    clock = bucket.write("clock")
    bucket.write("clock")
    set_rules(bucket, {"NoncurrentVersionExpiration": {"NoncurrentDays": days}})
    wait_for("the period has passed", lambda: clock not in bucket.versions())

    began = time.monotonic()
    (bucket.dir / "staged/key").rename(bucket.dir / "live/key")
    wait_for("the version expires", lambda: replaced not in bucket.versions())
    assert time.monotonic() - began >= days


def test_rules_that_others_could_have_written_are_not_applied(site, bucket):
    bucket.write("key")
    set_rules(bucket, {"ID": "all", "Expiration": {"Days": 1}})
    (bucket.dir / ".dfs-upload-settings").chmod(0o664)
    fails("InvalidBucketState", bucket.versioned, status="Suspended")
    with further_gateway(site, lifecycle_day_s=1):
        wait_for("the gateway warns", lambda: site.log("gateway-7400").count("store its rules again") > 3)
        assert bucket.names() == ["key"]

        set_rules(bucket, {"ID": "all", "Expiration": {"Days": 1}})
        wait_for("the object expires", lambda: not bucket.names())


def test_a_rule_that_cannot_be_followed_is_refused(ann, bucket):
    rule = "<Status>Enabled</Status><Prefix><![CDATA[tmp/]]></Prefix><Expiration><Days>1</Days></Expiration>"
    xml = f"<LifecycleConfiguration><Rule>{rule}</Rule></LifecycleConfiguration>"
    assert b"CDATA" in ann.signed("PUT", f"/{bucket.name}?lifecycle", xml.encode()).data
    fails("NotImplemented", lambda: set_rules(bucket, {"Transitions": [{"Days": 1, "StorageClass": "GLACIER"}]}))
    fails("NoSuchLifecycleConfiguration", bucket.get_bucket_lifecycle_configuration)


def test_the_sweep_keeps_the_id_of_a_removal_by_a_mount(bucket, short_days):
    bucket.write("key")
    (bucket.dir / "key").unlink()
    (marker,) = bucket.versions("DeleteMarkers")
    set_rules(bucket, {"Expiration": {"Days": 9999}})
    wait_for("the marker is stored", lambda: len(os.listdir(bucket.dir / ".dfs-uploaded/key")) > 1)

    bucket.delete_object(Key="key", VersionId=marker)
    assert bucket.read("key") == b"data"


@pytest.mark.needs("faketime")
def test_a_jump_of_the_clock_expires_nothing(sandbox):
    site = start_site(sandbox)
    admin = User(site, "admin")
    young = Bucket(admin, "first")
    due = Bucket(admin, "second")
    for bucket, expiration in [(young, {"Days": 1}), (due, {"Date": "2020-01-01T00:00:00Z"})]:
        bucket.write("key")
        set_rules(bucket, {"Expiration": expiration})
    site.down()

    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
    os.environ.update(LD_PRELOAD=str(library), FAKETIME="+3d", FAKETIME_DONT_FAKE_MONOTONIC="1", NO_FAKE_STAT="1")
    site.up()
    (site.top / "now").touch()
    assert (site.top / "now").stat().st_mtime > time.time() + 2 * 86400

    with further_gateway(site, upload_expiry_s=1):
        wait_for("the sweep has passed both buckets", lambda: not (due.dir / "key").exists())
    assert (young.dir / "key").exists()


@pytest.mark.parametrize(
    "rules",
    [
        f"<Rule>{SOON}</Rule>",
        f"<Rule><Filter>tmp/</Filter>{SOON}</Rule>",
        f"<Rule><Filter><And/></Filter>{SOON}</Rule>",
        f"<Prefix>tmp/</Prefix><Rule><Filter/>{SOON}</Rule>",
    ],
)
def test_a_rule_must_say_what_it_selects(ann, bucket, rules):
    xml = f"<LifecycleConfiguration>{rules}</LifecycleConfiguration>"
    assert b"MalformedXML" in ann.signed("PUT", f"/{bucket.name}?lifecycle", xml.encode()).data
    fails("NoSuchLifecycleConfiguration", bucket.get_bucket_lifecycle_configuration)


def test_a_stored_rule_without_a_filter_is_disabled(bucket):
    rules = [{"Status": "Enabled", "Prefix": prefix, "Expiration": {"Days": 1}} for prefix in ("all", "tmp/")]
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": rules})
    attribute = (bucket.dir / ".dfs-upload-settings", "user.s3.bucket.v1")
    settings = json.loads(os.getxattr(*attribute))
    settings["lifecycle"] = settings["lifecycle"].replace("<Prefix>all</Prefix>", "")
    os.setxattr(*attribute, json.dumps(settings).encode())

    assert ["Expiration" in bucket.put_object(Key=key) for key in ("kept", "tmp/a")] == [False, True]
    assert [rule["Status"] for rule in bucket.get_bucket_lifecycle_configuration()["Rules"]] == ["Disabled", "Enabled"]


def test_the_minimum_size_for_transitions_reads_back(bucket):
    name = "TransitionDefaultMinimumObjectSize"
    rules = {"Rules": [{"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 9}}]}
    for sent, read in [({name: "varies_by_storage_class"}, "varies_by_storage_class"), ({}, "all_storage_classes_128K")]:
        bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration=rules, **sent)
        assert bucket.get_bucket_lifecycle_configuration()[name] == read


def test_a_delete_marker_meets_no_condition(bucket):
    etag = bucket.put_object(Key="key")["ETag"]
    marker = bucket.delete_object(Key="key")["VersionId"]
    fails("PreconditionFailed", bucket.delete_object, Key="key", IfMatch=etag)
    fails("PreconditionFailed", bucket.delete_object, Key="key", VersionId=marker, IfMatch=etag)
    assert bucket.versions("DeleteMarkers") == [marker]
