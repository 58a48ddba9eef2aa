"""What ordinary tools on a mount can do to a bucket."""

import os
import time

import pytest

from harness.basics import run, wait_for

from .site import Bucket, further_gateway

pytestmark = pytest.mark.needs("rsync")

CLEANUPS = [
    "rsync -a --delete $EMPTY/ .",
    "rsync -a --delete --backup $EMPTY/ .",
    "find . -mindepth 1 -delete",
    "rm -rf $PWD",
    "mv .dfs-uploaded away; touch new; mv new .dfs-upload-settings",
]


@pytest.mark.parametrize("cleanup", CLEANUPS)
def test_a_cleanup_keeps_the_versions_and_settings(site, bucket, cleanup):
    tags = [{"Key": "team", "Value": "web"}]
    bucket.versioned().put_bucket_tagging(Tagging={"TagSet": tags})
    first = bucket.write("dir/key", b"first")
    marker = bucket.delete_object(Key="dir/key")["VersionId"]
    second = bucket.write("dir/key", b"second")
    empty = site.work / "empty"
    empty.mkdir(exist_ok=True)

    run("sh", "-c", f"EMPTY={empty}; {cleanup}", cwd=bucket.dir, check=False)
    assert [bucket.read("dir/key", VersionId=version) for version in (first, second)] == [b"first", b"second"]
    assert marker in bucket.versions("DeleteMarkers")
    assert bucket.get_bucket_tagging()["TagSet"] == tags


@pytest.mark.parametrize("command", ["rsync -a $0/ $1", "cp -a $0 $1", "rsync -aX $0/ $1; rsync -aXI $0/ $1"])
def test_a_copy_of_a_bucket_can_be_removed_and_the_command_removes_the_bucket(site, bucket, command):
    bucket.versioned().write("key")
    bucket.delete_object(Key="key")

    copy = site.top / f"{bucket.name}-copy"
    run("sh", "-ec", command, bucket.dir, copy)
    run("rm", "-r", copy)

    site.dfs("rm", "-r", f"/{bucket.name}")
    assert not bucket.dir.exists()


def test_a_copy_that_s3_has_written_to_keeps_its_versions_and_settings(site, admin, bucket):
    tags = [{"Key": "team", "Value": "web"}]
    bucket.versioned().put_bucket_tagging(Tagging={"TagSet": tags})
    first = bucket.write("key")
    run("cp", "-a", bucket.dir, f"{bucket.dir}-copy")
    copy = Bucket(admin, f"{bucket.name}-copy")
    second = copy.write("key")

    assert run("rm", "-rf", copy.dir, check=False).returncode != 0
    assert (copy.versions(), copy.get_bucket_tagging()["TagSet"]) == ([second, first], tags)


@pytest.mark.parametrize("flags", ["-a", "-rp"])
def test_put_leaves_the_permissions_of_a_bucket_that_a_team_shares(site, bucket, flags):
    run("setfacl", "-m", "g:2000:rwx,d:g:2000:rwx,d:o::-", bucket.dir)
    before = run("getfacl", "-n", bucket.dir).stdout
    source = site.work / bucket.name
    source.mkdir()
    (source / "file").touch()

    site.dfs("put", flags, f"{source}/.", f"/{bucket.name}")
    assert (run("getfacl", "-n", bucket.dir).stdout, os.listdir(bucket.dir)) == (before, ["file"])


def test_the_files_of_a_moved_folder_are_as_old_as_the_move(site, bucket):
    days = 4
    bucket.write("keep/project/put")
    (bucket.dir / "keep/project/written").write_text("data")
    bucket.write("tmp/clock")
    (bucket.dir / "tmp/.keep").mkdir()
    rule = {"Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": days}}
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": [rule]})

    with further_gateway(site, lifecycle_day_s=1):
        wait_for("the period has passed", lambda: "tmp/clock" not in bucket.names())
        began = time.monotonic()
        (bucket.dir / "keep/project").rename(bucket.dir / "tmp/project")

        wait_for("a file expires", lambda: len(bucket.names()) < 2)
        assert time.monotonic() - began >= days
