"""Joining a secure cluster, confined identities (I13), a new certificate authority, and revocation."""

import os
import random
import re
import shutil
import time
from pathlib import Path

import pytest

from harness.basics import MIB, poll, refused, run
from harness.calls import write_synced
from harness.samples import Samples, files_below

from .joined_cluster import JoinedCluster

# Far below the lifetime of a certificate, so that its expiry cannot be what a test observes.
RENEWAL_SECONDS = 30
REVOCATION_SECONDS = 5


@pytest.fixture
def first_master(sandbox):
    return JoinedCluster(sandbox)


@pytest.fixture
def cluster(first_master):
    """Three masters, two chunk daemons, a client, and three identities that are confined to /tenant."""
    cluster = first_master
    for role in ("chunkd", "chunkd", "master", "master"):
        cluster.start(cluster.join(role))
    cluster.dfs("cluster", "join", "-", "--dir", "etc/client", input=cluster.token("client") + "\n")
    cluster.wait_ready()
    cluster.wait_all_vote()

    cluster.dfs("mkdir", "/tenant")
    cluster.create_identity("tenant", "--path", "/tenant")
    cluster.create_identity("reader", "--path", "/tenant", "--read-only")
    cluster.create_identity("person", "--path", "/tenant", "--user", "4000:4000")
    return cluster


@pytest.fixture
def samples(cluster):
    """/secret, which the joined client has written."""
    samples = Samples(cluster)
    cluster.dfs("--credential", "etc/client/client.credential", "put", samples.create("secret"), "/secret")
    return samples


def make_tree(top):
    rng = random.Random(4000)
    for package in range(4):
        directory = top / f"package{package}" / "module"
        directory.mkdir(parents=True)
        for number in range(20):
            file = directory / f"file{number}"
            file.write_bytes(rng.randbytes(rng.choice([0, 17, 300, 1500, 4096, 9000, 20000, 60000])))
            file.chmod(rng.choice([0o644, 0o600, 0o755]))
        (directory / "link").symlink_to("file0")
        (directory / "hard").hardlink_to(directory / "file1")

    (top / "large").write_bytes(rng.randbytes(3 * MIB))


def create_expired_guest(cluster):
    cluster.create_identity("guest", "--expires", "1s")
    cluster.wait_for("the guest has expired", lambda: not cluster.succeeds("--credential", "guest", "ls"))


def test_init_does_not_overwrite_a_cluster(first_master):
    init = ["cluster", "init", "--dir", "etc/master-1", "--data", "other"]
    first_master.refused(1, "master.toml: the file exists", *init)


def test_a_joined_master_is_added_only_with_the_wrapping_key(first_master):
    cluster = first_master
    name = cluster.join("master")
    key = Path("etc", name, "wrapping.key")
    key.write_text(f"{1:064}\n")
    cluster.start(name)
    cluster.wait_logged("master-1", "a joined master is not added yet.*wrapping key.*it is not in")

    shutil.copyfile("etc/master-1/wrapping.key", key)
    cluster.start(cluster.join("master"))
    cluster.wait_all_vote()


def test_a_used_expired_or_truncated_token_is_refused(first_master):
    cluster = first_master
    expiring = cluster.token("client", "--expires", "1s")
    # Trying the token would use it up.
    expired_at = time.time() + 2
    token = cluster.token("client")
    cluster.dfs("cluster", "join", token, "--dir", "client")

    cluster.refused(1, "already used", "cluster", "join", token, "--dir", "again")
    cluster.refused(2, "not a join token", "cluster", "join", token[:40], "--dir", "again")
    cluster.wait_for("the token has expired", lambda: time.time() > expired_at)
    cluster.refused(1, "has expired", "cluster", "join", expiring, "--dir", "again")


def test_a_new_cluster_requires_authentication_and_keeps_its_secrets_private(cluster):
    status = cluster.status()
    assert status["authentication"] == "required"
    assert not any("is open" in warning for warning in status["warnings"])

    secrets = [Path("tenant"), *(path for path in files_below(Path("etc")) if path.suffix != ".toml")]
    assert [path for path in secrets if path.stat().st_mode & 0o077] == []
    assert {path.parts[1] for path in secrets if path.suffix == ".key"} == set(cluster.masters)


@pytest.mark.usefixtures("samples")
def test_a_confined_identity_cannot_leave_its_directory(cluster):
    top = cluster.mount_as("tenant")
    (top / "up").symlink_to("../secret")
    (top / "absolute").symlink_to("/secret")
    for path in ("/up", "/absolute", "/../secret"):
        cluster.refused(1, "No such file", "--credential", "tenant", "cat", path)

    assert (top / "up").is_symlink()
    cluster.dfs("rm", "/tenant/up")
    assert not (top / "up").is_symlink()

    # In this mount, "." is the tenant's directory for the admin too, and not the cluster's root.
    cluster.dfs("chmod", "751", ".", cwd=top)
    assert top.stat().st_mode & 0o777 == 0o751
    assert cluster.dfs("pwd", cwd=top).stdout == "/tenant\n"
    cluster.dfs("--credential", cluster.home / "tenant", "chmod", "755", ".", cwd=top)
    assert top.stat().st_mode & 0o777 == 0o755


def test_a_read_only_identity_reads_everything_and_changes_nothing(cluster):
    make_tree(Path("tree"))
    run("cp", "-a", "tree", cluster.mount_as("tenant"))

    cluster.dfs("--credential", "reader", "get", "-r", "/tree", "copy")
    run("diff", "-r", "tree", "copy")
    refused(1, "[Rr]ead-only", "dfs", "--credential", "reader", "mkdir", "/new", env=cluster.environment)


def test_a_user_identity_acts_as_its_user(cluster):
    top = cluster.mount_as("tenant")
    (top / "private").touch(0o600)
    (top / "private").write_text("private\n")
    cluster.refused(1, "Permission denied", "--credential", "person", "cat", "/private")

    (top / "shared").mkdir()
    (top / "shared").chmod(0o777)
    Path("large").write_bytes(os.urandom(3 * MIB))
    cluster.dfs("--credential", "person", "put", "large", "/shared/")
    stored = (top / "shared/large").stat()
    assert (stored.st_uid, stored.st_gid) == (4000, 4000)


def test_a_call_without_a_credential_is_audited(cluster):
    def refusals():
        return cluster.dfs("audit", "--json").stdout.count("credential is missing")

    before = refusals()
    cluster.refused(1, "credential is missing", "status", env=cluster.environment | {"DFS_CREDENTIAL": ""})
    cluster.wait_for("the refusal is in the audit log", lambda: refusals() > before)


def test_an_unusable_credential_is_refused_with_the_cause(cluster):
    create_expired_guest(cluster)
    cluster.dfs("cluster", "init", "--dir", "foreign", "--data", "foreign/data", "--advertise", "127.0.0.1")
    for command in ("ls", "status"):
        cluster.refused(1, "credential is missing", command, env=cluster.environment | {"DFS_CREDENTIAL": ""})
        cluster.refused(1, "credential of guest has expired", "--credential", "guest", command)
        cluster.refused(1, "credential is foreign", "--credential", "foreign/admin.credential", command)

    lines = Path("tenant").read_text().splitlines(keepends=True)
    Path("truncated").write_text("".join(lines[:12]))
    cluster.refused(2, "not a valid credential", "--credential", "truncated", "ls")


def test_administration_needs_the_admin_role_and_overwrites_nothing(cluster):
    as_daemon = ["--credential", "etc/chunkd-1/chunkd/chunkd.credential"]
    cluster.refused(1, "needs the admin role", "--credential", "tenant", "fsck")
    cluster.refused(1, "needs the admin role", *as_daemon, "access", "create", "more", "--out", "more")

    cluster.refused(1, "identity tenant exists", "access", "create", "tenant", "--out", "more")
    cluster.refused(1, "the file exists", "access", "create", "other", "--out", "tenant")


def replace_authority(cluster):
    cluster.dfs("access", "rotate-ca")
    assert "reader" in cluster.refused(1, "have not renewed", "access", "retire-ca")

    # Servers and mounts renew by themselves.
    admins = [f"etc/{name}/admin.credential" for name in cluster.masters[1:]]
    for credential in ("reader", "person", "etc/client/client.credential", *admins):
        cluster.dfs("--credential", credential, "access", "renew")
    if not poll(lambda: cluster.succeeds("access", "retire-ca"), RENEWAL_SECONDS):
        cluster.dfs("access", "retire-ca")

    def has_retired(name):
        return re.search("(?m)^dfs-authorities-1 2 ", (cluster.data(name) / "AUTHORITIES").read_text())

    cluster.wait_for("no master keeps the old authority", lambda: all(map(has_retired, cluster.masters)))


def assert_cluster_key_alone_gives_no_access(cluster):
    settings = cluster.config("master-1").read_text()
    Path("key-only.toml").write_text(re.sub("(?m)^data = .*", 'data = "nowhere"', settings))
    cluster.run("dfs-master", "credential", "thief", "--config", "key-only.toml", "--out", "thief")
    cluster.refused(1, "credential is foreign", "--credential", "thief", "ls")


def assert_revocation_stops_mount(cluster, top):
    def write_fails():
        write = ["dd", "if=/dev/zero", f"of={top}/late", "count=1", "conv=fsync"]
        return run("timeout", REVOCATION_SECONDS, *write, check=False).returncode != 0

    write_synced(top / "late", b"still allowed")
    cluster.dfs("access", "revoke", "tenant")
    assert poll(write_fails, REVOCATION_SECONDS)
    cluster.wait_logged("mount", "credential of tenant was revoked")


def test_the_authority_is_replaced_under_a_mount_with_a_removed_open_file(cluster, samples):
    # An expired identity cannot renew, and must not keep the old authority in use.
    create_expired_guest(cluster)
    top = cluster.mount_as("tenant")
    shutil.copy("tenant", "old-copy")
    data = os.urandom(3 * MIB)
    (top / "shared").mkdir()

    with open(top / "shared/orphan", "w+b", buffering=0) as orphan:
        orphan.write(b"before\n")
        shutil.rmtree(top / "shared")

        replace_authority(cluster)
        write_synced(top / "after", data)
        cluster.refused(1, "credential is foreign", "--credential", "old-copy", "ls")
        assert_cluster_key_alone_gives_no_access(cluster)

        leader = cluster.leader()
        cluster.stop(leader, "chunkd-1")
        cluster.start(leader, "chunkd-1")
        cluster.wait_ready()

        orphan.write(b"after\n")
        os.fsync(orphan.fileno())
        assert Path(f"/dev/fd/{orphan.fileno()}").read_bytes() == b"before\nafter\n"

    is_intact = cluster.dfs("--credential", "reader", "cat", "/after", text=False).stdout == data
    assert is_intact
    samples.verify()
    # A chunk that the restarts have interrupted may still be under repair.
    cluster.fsck(seconds=60)
    assert_revocation_stops_mount(cluster, top)


def test_a_revoked_identity_can_neither_write_nor_mount(cluster):
    assert_revocation_stops_mount(cluster, cluster.mount_as("tenant"))

    Path("second").mkdir()
    mount = ["dfs-mount", "-o", "credential=tenant", "second"]
    refused(1, "credential of tenant was revoked", *mount, env=cluster.environment)
    assert re.search("tenant +machine +revoked", cluster.dfs("access", "ls").stdout)


def test_revoking_an_admin_cancels_its_tokens(first_master):
    cluster = first_master
    cluster.create_identity("deputy", "--admin")
    token = cluster.token("client", "--credential", "deputy")

    cluster.dfs("access", "revoke", "deputy")
    cluster.refused(1, "join token is unknown", "cluster", "join", token, "--dir", "client")
