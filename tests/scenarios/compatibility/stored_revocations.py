"""The revocation lists of a fixture, from level 8.

Only a cluster that requires credentials keeps them, so they are those of a second one, in `data/secure/`. Its
master has been restored from a backup that lacks the revocations, and has not run since.
"""

import json

from harness.settings import write_key

from . import stored_links
from .stored_buckets import ADDRESS, gateway, keys_of
from .stored_mirrors import peer_at

HOME = "data/secure"
# An expired daemon could not hand its list to a restore.
LIFETIME_S = 50 * 365 * 86400


def open_cluster(sandbox, programs):
    home = sandbox.work / HOME
    settings = {"encrypt": True, "wrapping_key_file": home / "wrapping.key", "certificate_lifetime_s": LIFETIME_S}
    return peer_at(home, sandbox, programs, settings)


def restore(cluster):
    """The chunk daemon runs."""
    cluster.wipe("master-1")
    cluster.run("dfs-master", "restore", "--config", cluster.config("master-1"), cluster.home / "backup")
    assert (cluster.data("master-1") / "REVOCATIONS").exists()


def write(sandbox, programs):
    (sandbox.work / HOME).mkdir()
    write_key(sandbox.work / HOME / "wrapping.key")
    cluster = open_cluster(sandbox, programs).up()
    for name in ("revoked", "sharer"):
        cluster.dfs("access", "create", name, "--out", cluster.home / name)
    cluster.dfs("put", "-", "/shared", input="")

    with gateway(cluster, console=ADDRESS):
        post = stored_links.sign_in(keys_of(cluster, "sharer"))
        link = post("share", path="/shared", expires="30d")
        cluster.run("dfs-master", "backup", "--config", cluster.config("master-1"), cluster.home / "backup")
        post("withdraw-link", id=link["id"])

    cluster.dfs("keys", "rotate")
    cluster.dfs("access", "key", "sharer", "--replace")
    cluster.dfs("access", "revoke", "revoked")
    (cluster.home / "keys.json").write_text(json.dumps(keys_of(cluster, "sharer")))

    cluster.stop("master-1")
    restore(cluster)
    cluster.stop("chunkd-1")


def verify(cluster):
    cluster.start("master-1")
    cluster.wait_for("the master serves", lambda: cluster.succeeds("--timeout", 2, "stat", "/"))
    cluster.refused(1, "revoked", "--credential", cluster.home / "revoked", "stat", "/")
    assert keys_of(cluster, "sharer") == json.loads((cluster.home / "keys.json").read_text())
    cluster.wait_for("a later data key is in use", lambda: cluster.json("keys", "ls")["current"] > 2)
    cluster.stop("master-1")


def restore_revocations(fixture):
    """First from the restored master's file alone, and then from the chunk daemon's."""
    cluster = open_cluster(fixture.sandbox, fixture.programs)
    verify(cluster)

    cluster.start("chunkd-1")
    cluster.wait_logged("chunkd-1", "chunk daemon started")
    restore(cluster)
    verify(cluster)
