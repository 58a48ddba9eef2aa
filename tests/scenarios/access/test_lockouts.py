"""Ordinary events lock nobody out: expired certificates, new disks, late keys and handed-over credentials."""

import os
import shutil
import time
from pathlib import Path

import pytest

from harness.basics import UNPRIVILEGED, refused, run, wait_for
from harness.loopback import Cluster

from .joined_cluster import JoinedCluster

LIFETIME_SECONDS = 10


@pytest.fixture
def cluster(sandbox):
    return JoinedCluster(sandbox)


def store_file(cluster):
    cluster.start(cluster.join("chunkd"))
    cluster.wait_ready()
    cluster.dfs("put", "-", "/file", input="data")


def test_only_active_identities_return_after_their_certificates_have_expired(sandbox):
    os.environ["DFS_MASTER__CERTIFICATE_LIFETIME_S"] = str(LIFETIME_SECONDS)
    cluster = JoinedCluster(sandbox)
    store_file(cluster)
    cluster.dfs("access", "renew")
    cluster.create_identity("laptop")
    cluster.create_identity("guest", "--expires", "5s")
    cluster.create_identity("stolen")
    cluster.dfs("access", "revoke", "stolen")
    unlisted = ["credential", "unlisted", "--out", "unlisted"]
    cluster.run("dfs-master", "--config", cluster.config("master-1"), *unlisted)

    cluster.kill("master-1", "chunkd-1")
    expired_at = time.time() + LIFETIME_SECONDS + 1
    wait_for("all certificates have expired", lambda: time.time() > expired_at)

    cluster.variables["master-1"] = {"DFS_MASTER__RENEW_EXPIRED": "false"}
    cluster.start("master-1")
    cluster.refused(1, "has expired", "--credential", "laptop", "ls")
    cluster.kill("master-1")
    cluster.variables.clear()
    cluster.up()

    assert (cluster.mount_as("laptop") / "file").read_text() == "data"
    assert "renew the expired certificate of laptop" in cluster.dfs("audit", "--json").stdout
    for name in ("guest", "stolen", "unlisted"):
        before = Path(name).read_text()
        cluster.refused(1, "has expired", "--credential", name, "ls")
        cluster.refused(1, "has expired", "--credential", name, "access", "renew")
        assert Path(name).read_text() == before


def test_a_master_with_a_new_disk_has_the_new_authority_or_names_the_file(cluster):
    name = cluster.join("master")
    cluster.start(name)
    cluster.wait_all_vote()
    cluster.dfs("access", "rotate-ca")
    cluster.dfs("access", "retire-ca", "--force")
    cluster.start(cluster.join("master"))
    cluster.wait_all_vote()

    cluster.kill(name)
    cluster.wipe(name)
    cluster.start(name)
    cluster.wait_replicated()
    assert (cluster.data(name) / "AUTHORITIES").exists()

    # A drill with another data directory does not share the spare copy.
    os.mkdir("drill")
    issue = ["credential", "drill", "--config", cluster.config(name), "--out", "drill/admin"]
    cluster.run("dfs-master", *issue, env=cluster.environment | {"DFS_MASTER__DATA": "drill"})
    cluster.refused(1, "is foreign", "--credential", "drill/admin", "ls")

    cluster.kill(name)
    cluster.wipe(name)
    shutil.rmtree(f"etc/{name}/authorities")
    cluster.start(name)
    cluster.wait_logged(name, "this master lacks .* copy AUTHORITIES")


def test_a_daemon_that_missed_a_new_authority_joins_again_with_its_chunks(cluster):
    store_file(cluster)
    join = ["cluster", "join", "--dir", "etc/chunkd-1", "--data", "data/chunkd-1", "--advertise"]
    join.append(cluster.address["chunkd-1"])
    cluster.refused(1, "still valid", *join, cluster.token("chunkd"))
    cluster.refused(1, "differs from --data", *join, cluster.token("chunkd"), "--data", "another")

    for keeps_settings in (True, False):
        cluster.stop("chunkd-1")
        cluster.dfs("access", "rotate-ca")
        cluster.dfs("access", "retire-ca", "--force")
        if not keeps_settings:
            shutil.rmtree("etc/chunkd-1")

        cluster.dfs(*join, cluster.token("chunkd"))
        cluster.start("chunkd-1")
        cluster.wait_ready()
        assert cluster.dfs("cat", "/file").stdout == "data"


def test_a_second_join_neither_renews_nor_replaces_a_credential_that_may_be_valid(cluster):
    join = ["cluster", "join", "--dir", "client"]
    cluster.dfs(*join, cluster.token("client"))
    cluster.dfs("access", "rotate-ca")
    token = cluster.token("client")
    cluster.refused(1, "still valid", *join, token)
    cluster.refused(1, "have not renewed", "access", "retire-ca")

    cluster.kill("master-1")
    cluster.refused(1, "cannot be checked", *join, token)


def test_a_join_does_not_move_a_machine_to_another_cluster(cluster):
    cluster.dfs("cluster", "init", "--role", "master,client", "--dir", "other", "--data", "other/data")
    before = Path("other/client.credential").read_text()
    join = ["cluster", "join", cluster.token("client"), "--dir", "other"]
    assert "took one use" in cluster.refused(1, "it belongs to cluster", *join)
    assert Path("other/client.credential").read_text() == before


def test_a_join_that_failed_half_way_can_be_repeated_on_that_machine_only(cluster):
    cluster.dfs("cluster", "init", "--role", "master,client", "--dir", "new", "--data", "foreign")
    token = cluster.token("chunkd,client")
    join = ["cluster", "join", token, "--advertise", "127.0.0.1", "--data", "chunks", "--dir"]
    cluster.refused(1, "took one use", *join, "new")
    assert Path("new/chunkd.joining").stat().st_mode & 0o077 == 0
    cluster.refused(1, "already used", *join, "elsewhere")

    Path("new/client.toml").unlink()
    Path("new/client.credential").unlink()
    cluster.dfs(*join, "new")
    assert not list(Path("new").glob("*.joining"))


def test_a_join_that_failed_half_way_does_not_resume_a_revoked_identity(cluster):
    cluster.dfs("cluster", "init", "--role", "master,client", "--dir", "new", "--data", "foreign")
    join = ["cluster", "join", cluster.token("client", "--uses", 2), "--dir", "new"]
    cluster.dfs("access", "revoke", cluster.refused(1, "took one use", *join).split()[-1])

    Path("new/client.toml").unlink()
    Path("new/client.credential").unlink()
    cluster.refused(1, "was revoked", *join)
    cluster.dfs(*join)


def test_a_key_service_that_is_late_gives_a_status_that_systemd_retries(sandbox):
    os.chdir(sandbox.work)
    options = ["--dir", ".", "--data", "data", "--advertise", "127.0.0.1", "--encrypt"]
    run("dfs", "cluster", "init", *options, "--wrapping-key-command", "cat late")
    assert not Path("wrapping.key").exists()
    refused(1, "cannot load the wrapping key", "dfs-master", "--config", "master.toml")


def test_a_key_on_an_unmounted_disk_gives_a_status_that_systemd_retries(sandbox):
    (sandbox.work / "disk").mkdir()
    cluster = Cluster(sandbox, chunkds=0, settings={"wrapping_key_file": sandbox.work / "disk/key"})
    refused(1, "cannot load the wrapping key", *cluster.command("master-1"))


def test_a_user_renews_a_credential_from_root_and_no_group_gains_access(sandbox, cluster):
    os.mkdir("own")
    os.chown("own", 1000, 1000)
    modes = {"own/private": 0o600, "own/shared": 0o640, "in-roots-directory": 0o600}
    for path, mode in modes.items():
        cluster.dfs("access", "create", Path(path).name, "--out", path)
        os.chown(path, 1000, 0)
        os.chmod(path, mode)

    programs = sandbox.public_programs()
    cluster.dfs("access", "rotate-ca")
    for path in modes:
        cluster.dfs("--credential", path, "access", "renew", programs=programs, **UNPRIVILEGED)

    # The files now get shorter again.
    cluster.dfs("access", "retire-ca")
    for path, mode in modes.items():
        cluster.dfs("--credential", path, "access", "renew", programs=programs, **UNPRIVILEGED)
        cluster.dfs("--credential", path, "ls")
        assert os.stat(path).st_mode & 0o777 == mode
    assert os.stat("own/shared").st_gid == 0
