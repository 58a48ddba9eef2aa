"""A bucket that is unusable, killed or frozen."""

import signal

from harness.basics import MIB, freeze, size
from harness.garage import ENDPOINT, SECRET_KEY, URL

from .cold import assert_key_is_hidden, configure_tier, tier_status, write_cold_files


def test_an_unusable_bucket_is_refused(cluster, bucket):
    wrong = cluster.home / "wrong-keys"
    wrong.write_text((bucket.home / "keys").read_text().replace(SECRET_KEY, "3c" * 32))
    cluster.refused(
        1, "cannot use", "tier", "add", "cold", URL, "--endpoint", ENDPOINT, "--keys-file", str(wrong)
    )
    cluster.refused(1, "cannot use", "tier", "add", "cold", "s3://missing", *bucket.options)
    cluster.refused(2, "s3://", "tier", "add", "cold", "cold/dfs", *bucket.options)
    cluster.refused(1, "there is no tier cold", "set", "--tier", "cold", "/")


def test_uploads_survive_kills_of_the_server_and_the_leader(cluster, bucket):
    write_cold_files(cluster)
    configure_tier(
        cluster, bucket, "--backups-kept", "1", "--cache", "16MiB", "--bandwidth", size("8MiB", "2MiB")
    )
    cluster.dfs("set", "-r", "--tier", "cold", "/cold")
    cluster.wait_for(
        "uploads are under way", lambda: bucket.objects() and cluster.status()["tiering"]["running"]
    )

    bucket.kill()
    cluster.wait_for("the status shows the outage", lambda: tier_status(cluster)["state"] == "unreachable")
    assert cluster.status()["tiering"]["waiting_bytes"]
    assert "failing tiers" in cluster.dfs("health", check=False).stdout

    bucket.start()
    stored = bucket.objects().keys()
    cluster.wait_for("the uploads resume", lambda: bucket.objects().keys() - stored)

    leader = cluster.leader()
    cluster.kill(leader)
    cluster.start(leader)
    cluster.wait_ready()

    configure_tier(cluster, bucket, "--bandwidth", "0", "--backup-every", "0")
    cluster.set("/cold")
    assert cluster.forms("/cold/0") == cluster.forms("/cold/30") == {"tier cold"}
    cluster.wait_used(0)
    cluster.compare()

    cluster.dfs("tier", "backup", "cold")
    cluster.wait_for("the older backup is deleted", lambda: len(bucket.objects("/backups-v1/")) == 2)
    cluster.wait_for(
        "abandoned uploads are deleted",
        lambda: sum(bucket.objects().values()) <= 1.001 * tier_status(cluster)["stored_bytes"],
        seconds=180,
    )
    assert_key_is_hidden(cluster)


def test_a_frozen_bucket_delays_no_local_data(cluster, bucket, tiered):
    for name, options in (("both", ["--keep-local"]), ("warm", []), ("unread", [])):
        cluster.write(name, [2 * MIB], 5)
        cluster.set("-r", "--tier", "cold", *options, f"/{name}")
    assert cluster.forms("/warm/0") == {"tier cold"}

    cluster.dfs("warm", "/warm")
    assert cluster.forms("/both/0") == cluster.forms("/warm/0") == {"replicas and tier cold"}
    freeze(bucket.process.pid)
    cluster.write("cold/later", [MIB])
    # An upload would delay the conversion of other files in its source chunk, so that chunk is sealed first.
    assert cluster.dfs("--timeout", "3", "set", "--wait", "/cold/later", check=False).returncode == 1

    cluster.write("local", [MIB])
    cluster.set("-r", "--erasure", "2+1", "/local")
    for name in ("both", "warm", "local", "cold/later"):
        cluster.compare(name)

    failed = cluster.dfs(
        "--timeout", "10", "get", "/unread/0", f"{cluster.home}/copy", check=False, timeout=180
    )
    assert failed.returncode != 0, failed
    assert failed.stderr.count("\n") == 1, failed

    bucket.process.send_signal(signal.SIGCONT)
    cluster.remove("local")
    cluster.set("/cold")
    cluster.compare()
