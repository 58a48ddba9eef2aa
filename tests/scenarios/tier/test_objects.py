"""A tier's objects: their secrecy, their repair and their deletion."""

import os
import re

from harness.forms import PLAINTEXT

from .cold import assert_key_is_hidden, configure_tier, tier_status, upload


def test_the_bucket_has_only_ciphertext_and_its_key_stays_secret(cluster, bucket, tiered):
    cluster.dfs("mkdir", f"/{PLAINTEXT.decode()}")
    cluster.dfs("tier", "backup", "cold")
    for name in bucket.objects(""):
        assert PLAINTEXT not in bucket.request(name), name
    assert_key_is_hidden(cluster)


def test_a_tier_with_data_cannot_be_removed(cluster, tiered):
    cluster.refused(1, "cold", "tier", "rm", "cold")


def test_a_corrupt_object_is_an_error_that_fsck_names(cluster, bucket, tiered):
    name = upload(cluster, bucket, "damaged")
    good = bucket.request(name)
    bucket.put(name, good[:1000] + os.urandom(64) + good[1064:])
    assert (
        cluster.dfs("--timeout", "10", "get", "/damaged/0", f"{cluster.home}/copy", check=False).returncode
        != 0
    )
    assert "/damaged/0" in cluster.dfs("fsck", "--deep", check=False).stdout
    bucket.put(name, good)
    cluster.compare("damaged")
    cluster.fsck(120)


def test_a_missing_object_is_uploaded_again_from_the_local_copy(cluster, bucket, tiered):
    bucket.request(upload(cluster, bucket, "repaired", "--keep-local"), "-X", "DELETE")
    assert cluster.dfs("fsck", "--deep", check=False).returncode == 1
    cluster.dfs("fsck", "--deep", "--repair", check=False)
    cluster.fsck(120)


def test_objects_stay_while_a_snapshot_or_a_backup_needs_them(cluster, bucket, tiered):
    in_backup, in_snapshot = (upload(cluster, bucket, name) for name in ("in-backup", "in-snapshot"))
    cluster.dfs("snapshot", "create", "/in-snapshot", "kept")
    cluster.dfs("tier", "backup", "cold")
    unneeded = upload(cluster, bucket, "unneeded")
    cluster.dfs("rm", "/in-snapshot/0")
    cluster.remove("in-backup")
    cluster.set("-r", "--tier", "off", "/unneeded")
    cluster.wait_for("the object of data that came back is deleted", lambda: unneeded not in bucket.objects())
    cluster.compare("unneeded")

    cluster.remove("unneeded")
    assert {in_backup, in_snapshot} <= bucket.objects().keys()
    configure_tier(cluster, bucket, "--backup-every", "5s")
    cluster.wait_for("scheduled backups release an object", lambda: in_backup not in bucket.objects())
    assert in_snapshot in bucket.objects()
    for name in ("up", "backup_timestamp_seconds", "backup_interval_seconds"):
        cluster.wait_for(
            name,
            lambda name=name: cluster.metric(cluster.leader(), f'dfs_cluster_tier_{name}{{tier="cold"}}'),
        )

    cluster.digests["in-snapshot/.snapshots/kept/0"] = cluster.digests.pop("in-snapshot/0")
    cluster.compare()


def test_a_backup_by_a_copy_of_the_cluster_stops_deletion(cluster, bucket, tiered):
    cluster.dfs("tier", "backup", "cold")
    bucket.put(re.sub(r"-\d+(-\w+\.complete)", r"-9999\1", max(bucket.objects(".complete"))), b"1\n")
    # It succeeds only if a pass of the upkeep has just begun.
    cluster.dfs("tier", "backup", "cold", check=False)
    cluster.wait_for("the copy is noticed", lambda: tier_status(cluster)["state"] == "not adopted")
