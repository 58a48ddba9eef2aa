"""What was revoked or superseded stays so: through a restore, and after a certificate's end."""

import os
import shutil
import time
from pathlib import Path

import pytest

from harness.basics import ROOT, refused, wait_for
from harness.local import LocalCluster

from .joined_cluster import JoinedCluster

LIFETIME_SECONDS = 10
KEY_FILE = Path("etc/master-1/wrapping.key")


def master(cluster, *arguments):
    return cluster.run("dfs-master", "--config", cluster.config("master-1"), *arguments)


def restore(cluster, backup):
    cluster.kill("master-1")
    cluster.wipe("master-1")
    return master(cluster, "restore", backup).stdout


def is_revoked(cluster, name):
    return "was revoked" in cluster.dfs("--credential", name, "ls", check=False).stderr


@pytest.fixture
def cluster(sandbox):
    cluster = JoinedCluster(sandbox)
    cluster.start(cluster.join("chunkd"))
    cluster.wait_ready()
    return cluster


def test_a_restored_master_refuses_revoked_identities_and_used_tokens_from_its_start(cluster):
    for name in ("stolen", "kept"):
        cluster.create_identity(name)
    token = cluster.token("client")
    master(cluster, "backup", "backup")

    cluster.dfs("cluster", "join", token, "--dir", "first")
    master(cluster, "credential", "offline", "--out", "offline")
    cluster.dfs("--credential", "offline", "access", "renew")
    for name in ("offline", "stolen"):
        cluster.dfs("access", "revoke", name)

    assert "valid again" not in restore(cluster, "backup")
    cluster.kill("chunkd-1")
    cluster.start("master-1")
    cluster.dfs("--credential", "kept", "ls")
    assert is_revoked(cluster, "stolen") and is_revoked(cluster, "offline")
    cluster.refused(1, "join token is unknown", "cluster", "join", token, "--dir", "second")


def test_a_daemon_that_was_down_brings_its_revocations_and_keeps_them_for_a_newer_backup(cluster):
    cluster.create_identity("early")
    master(cluster, "backup", "older")
    cluster.create_identity("late")
    master(cluster, "backup", "newer")
    for name in ("early", "late"):
        cluster.dfs("access", "revoke", name)

    cluster.kill("chunkd-1")
    assert "valid again" in restore(cluster, "older")
    cluster.up()
    wait_for("the revocation is back", lambda: is_revoked(cluster, "early"))

    # This replaces the daemon's list, from a state that does not know `late`.
    cluster.create_identity("other")
    cluster.dfs("access", "revoke", "other")
    restore(cluster, "newer")
    cluster.start("master-1")
    assert is_revoked(cluster, "late")


def test_a_revocation_that_no_daemon_has_stored_is_in_effect_but_fails(cluster):
    cluster.create_identity("stolen")
    master(cluster, "backup", "backup")
    cluster.kill("chunkd-1")
    cluster.refused(1, "a restore could undo", "access", "revoke", "stolen")
    assert is_revoked(cluster, "stolen")

    cluster.start("chunkd-1")
    cluster.wait_ready()
    cluster.dfs("access", "revoke", "stolen")
    restore(cluster, "backup")
    cluster.start("master-1")
    assert is_revoked(cluster, "stolen")


def test_a_daemon_that_hangs_fails_no_revocation(cluster):
    cluster.start(cluster.join("chunkd"))
    cluster.wait_ready()
    cluster.create_identity("stolen")
    cluster.freeze("chunkd-1")
    cluster.dfs("access", "revoke", "stolen")


def test_a_restore_that_no_daemon_answers_is_incomplete(cluster):
    cluster.dfs("put", "-", "/file", input="data" * 100_000)
    master(cluster, "backup", "backup")
    cluster.kill("master-1", "chunkd-1")
    cluster.wipe("master-1")

    refused(1, "is incomplete.*DATA MAY BE MISSING", *cluster.command("master-1"), "--log", "off", "restore", "backup")
    assert cluster.up().dfs("cat", "/file").stdout == "data" * 100_000


def test_a_restored_cluster_writes_with_no_key_that_was_rotated_out(cluster):
    cluster.dfs("put", "-", "/file", input="data" * 100_000)
    master(cluster, "backup", "backup")
    cluster.dfs("keys", "rotate")

    restore(cluster, "backup")
    cluster.kill("chunkd-1")
    cluster.start("master-1")
    assert cluster.json("keys", "ls")["current"] == 3

    cluster.start("chunkd-1")
    master(cluster, "forget-newer")
    cluster.wait_all_under_key(3)
    assert cluster.dfs("cat", "/file").stdout == "data" * 100_000
    cluster.restart("master-1")
    assert cluster.json("keys", "ls")["current"] == 3


def test_a_restored_cluster_keeps_the_chunks_of_earlier_keys_for_a_newer_backup(cluster):
    def has_data_under_first_key():
        return any(key["id"] == 1 and key["bytes"] for key in cluster.json("keys", "ls")["keys"])

    def is_rewrite_deferred():
        return "get the current key only after" in cluster.dfs("status", check=False).stdout

    cluster.environment["DFS_MASTER__COMPACT_AFTER_S"] = "3600"
    cluster.restart("master-1")
    cluster.wait_ready()
    cluster.dfs("put", "-", "/old", input="old" * 100_000)
    master(cluster, "backup", "older")
    cluster.dfs("keys", "rotate")
    cluster.dfs("put", "-", "/new", input="new" * 100_000)
    master(cluster, "backup", "newer")

    restore(cluster, "older")
    cluster.environment["DFS_MASTER__COMPACT_AFTER_S"] = "0"
    cluster.start("master-1")
    cluster.wait_ready()
    wait_for("the leader has decided", lambda: is_rewrite_deferred() or not has_data_under_first_key())
    assert cluster.status()["compaction"]["waiting"] == 0
    assert has_data_under_first_key()

    restore(cluster, "newer")
    cluster.start("master-1")
    cluster.wait_ready()
    for name in ("old", "new"):
        assert cluster.dfs("cat", f"/{name}").stdout == name * 100_000


def test_a_restore_does_not_turn_encryption_off(sandbox):
    cluster = LocalCluster(sandbox).up()
    master(cluster, "backup", sandbox.work / "backup")
    cluster.dfs("keys", "enable")
    cluster.down()
    shutil.rmtree(cluster.home / "data/master-1")

    master(cluster, "restore", sandbox.work / "backup")
    cluster.up()
    wait_for("the daemons have told the master", lambda: cluster.json("keys", "ls")["encrypted"])


def rotate_wrapping_key(cluster, *options):
    """Returns the new key, which is then the only one in the file."""
    key = f"{os.urandom(32).hex()}\n"
    KEY_FILE.write_text(key)
    cluster.dfs("keys", "rotate", *options)
    return key


def wrapping_key(cluster):
    return cluster.json("keys", "ls")["wrapping_key"]


@pytest.mark.parametrize(("options", "current"), [(["--wrapping-key"], 1), ([], 4)], ids=["wrapping key", "both keys"])
def test_a_restored_cluster_takes_the_newest_wrapping_key_from_any_line(cluster, options, current):
    master(cluster, "backup", "backup")
    leaked = KEY_FILE.read_text()
    rotate_wrapping_key(cluster, *options)
    newest = rotate_wrapping_key(cluster, *options)
    fingerprint = wrapping_key(cluster)

    KEY_FILE.write_text(f"{leaked}\n{newest}")
    restore(cluster, "backup")
    cluster.start("master-1")
    cluster.wait_ready()
    assert (wrapping_key(cluster), cluster.json("keys", "ls")["current"]) == (fingerprint, current)

    # Neither a new first line nor an election changes the keys, and a later rotation counts as the newest.
    KEY_FILE.write_text(f"{os.urandom(32).hex()}\n{newest}")
    cluster.restart("master-1")
    assert wrapping_key(cluster) == fingerprint
    cluster.dfs("keys", "rotate", "--wrapping-key")
    rotated = wrapping_key(cluster)
    cluster.restart("master-1")
    assert wrapping_key(cluster) == rotated != fingerprint


def test_a_restored_cluster_asks_for_the_newest_wrapping_key_or_a_new_one(cluster):
    master(cluster, "backup", "backup")
    leaked = KEY_FILE.read_text()
    rotate_wrapping_key(cluster)
    missing = f"the newest wrapping key {wrapping_key(cluster)} is not in"

    KEY_FILE.write_text(leaked)
    restore(cluster, "backup")
    cluster.start("master-1")
    cluster.wait_ready()
    cluster.refused(1, missing, "keys", "rotate")
    wait_for("the job reports it", lambda: missing in cluster.dfs("--json", "jobs").stdout)
    restored = cluster.json("keys", "ls")
    assert restored["current"] == 1

    KEY_FILE.write_text(f"{os.urandom(32).hex()}\n")
    wait_for("the keys are replaced", lambda: cluster.json("keys", "ls")["current"] == 3)
    assert wrapping_key(cluster) != restored["wrapping_key"]


@pytest.fixture
def brief(sandbox):
    """A cluster whose certificates last for seconds."""
    os.environ["DFS_MASTER__CERTIFICATE_LIFETIME_S"] = str(LIFETIME_SECONDS)
    return JoinedCluster(sandbox)


def await_renewal(cluster, *names):
    before = {name: Path(name).read_text() for name in names}

    def is_renewed(name):
        cluster.dfs("--credential", name, "access", "renew")
        return Path(name).read_text() != before[name]

    wait_for("the files are renewed", lambda: all(map(is_renewed, names)), interval=0.5)


def await_expiry():
    expired_at = time.time() + LIFETIME_SECONDS + 1
    wait_for("all certificates have expired", lambda: time.time() > expired_at)


def test_a_superseded_certificate_ends_for_good_unless_pods_start_from_it(brief):
    def start_pod():
        shutil.rmtree("pod/identity", ignore_errors=True)
        os.mkdir("pod/identity")
        entry_point = (ROOT / "deploy/dfs-container").read_text().replace("/etc/dfs", "pod")
        brief.run("bash", "-c", entry_point, "dfs-container", "true", programs="/bin")

    brief.create_identity("laptop")
    shutil.copy("laptop", "leaked")
    brief.create_identity("service")
    os.makedirs("pod/secret")
    shutil.copy("service", "pod/secret/credential")
    start_pod()

    await_renewal(brief, "laptop", "pod/identity/credential", "service")
    await_expiry()
    brief.refused(1, "has expired", "--credential", "leaked", "ls")
    brief.dfs("--credential", "laptop", "ls")
    start_pod()
    brief.dfs("--credential", "pod/identity/credential", "ls")


def test_every_copy_of_a_credential_returns_after_the_cluster_was_off(brief):
    brief.create_identity("first")
    shutil.copy("first", "second")

    brief.kill("master-1")
    await_expiry()
    brief.up()
    for name in ("first", "second"):
        brief.dfs("--credential", name, "ls")


@pytest.mark.parametrize("is_cluster_off", [False, True], ids=["machines off", "cluster off"])
def test_a_copy_can_follow_the_renewal_of_another_after_an_outage(brief, is_cluster_off):
    brief.create_identity("first")
    shutil.copy("first", "second")
    # The grace period follows the setting, so it outlasts the test.
    brief.environment["DFS_MASTER__CERTIFICATE_LIFETIME_S"] = "3600"
    brief.restart("master-1")

    if is_cluster_off:
        await_renewal(brief, "first")
        brief.kill("master-1")
    await_expiry()
    if is_cluster_off:
        brief.up()

    for name in ("first", "second"):
        brief.dfs("--credential", name, "ls")
