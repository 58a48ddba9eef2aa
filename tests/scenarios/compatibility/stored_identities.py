"""What level 8 records of a fixture's identities: renewals, changes, revocations, and what each may see.

Their credentials are files of the fixture. A command renews one that has expired since.
"""

import json
import os
import subprocess
import time
from pathlib import Path

from harness.basics import run, wait_for
from harness.calls import sync

TOP = "identities"
# A certificate is due after a third of this. The grace period of its renewal lasts a quarter.
LIFETIME_S = 20


def create(cluster, name, *options):
    """Returns the credential's file. The fixture gets a copy."""
    path = cluster.home / "conf" / name
    cluster.as_admin("access", "create", name, *options, "--out", path)
    cluster.dfs("mkdir", "-p", f"/{TOP}")
    cluster.dfs("put", path, f"/{TOP}/{name}.credential")
    return path


def unpack_credentials(cluster, top):
    """Unlike `dfs get`, the mount `top` leaves their access times alone."""
    for path in (top / TOP).glob("*.credential"):
        copy = cluster.home / "conf" / path.stem
        copy.touch(0o600)
        copy.write_bytes(path.read_bytes())


def using(cluster, name):
    return ["--credential", cluster.home / "conf" / name]


def write_renewals(cluster):
    """The masters issue certificates for LIFETIME_S, and the caller must end that at once."""
    superseded, copied, in_grace = [create(cluster, name) for name in ("superseded", "copied", "in-grace")]
    Path(f"{copied}.is-copy").touch()

    def renew(path):
        before = path.read_text()

        def is_renewed():
            cluster.dfs("--credential", path, "access", "renew")
            return path.read_text() != before

        cluster.wait_for(f"{path.name} is renewed", is_renewed)

    # No command shows a grace period.
    renew(superseded)
    renew(copied)
    time.sleep(LIFETIME_S / 4 + 2)
    renew(in_grace)
    time.sleep(2)


def write_changes(cluster, top):
    """A user's home, an identity with a new root, and one that was revoked while its client ran."""
    cluster.as_admin("user", "add", "ann", "--uid", 4001, "--out", cluster.home / "conf/ann")

    cluster.dfs("mkdir", "-p", "/tenants/first", "/tenants/second")
    create(cluster, "rehomed", "--path", "/tenants/first")
    cluster.dfs("mkdir", "/tenants/second/earlier")
    cluster.as_admin("access", "set", "rehomed", "--path", "/tenants/second")
    cluster.dfs("mkdir", "/tenants/second/last")

    cluster.variables["running"] = {"DFS_CREDENTIAL": create(cluster, "running")}
    cluster.mount("running")
    cluster.as_admin("access", "revoke", "running")
    cluster.kill("running")

    # Only the first directory lets the user in while its file is created.
    create(cluster, "watcher", "--user", "9:9")
    for name in ("listed", "closed"):
        directory = top / "watched" / name
        directory.mkdir(0o750, parents=True)
        os.chown(directory, 7, 8)
    run("setfacl", "-m", "u:9:rx", top / "watched/listed")
    for name in ("listed", "closed"):
        (top / "watched" / name / "file").touch()
    sync(top)

    os.chmod(top / "watched/closed", 0o755)
    os.link(top / "watched/listed/file", top / "watched/link")
    os.chmod(top / "watched/link", 0o600)
    sync(top)
    (top / "watched/last").mkdir()
    sync(top)


def watched_paths(cluster, identity, directory):
    """What it is shown of all changes up to the creation of `last`."""
    output = cluster.home / "watched"
    command = [f"{cluster.programs}/dfs", *using(cluster, identity), "watch", directory, "--json", "--from", "0"]
    with open(output, "w") as file, subprocess.Popen(command, stdout=file, stderr=subprocess.DEVNULL, env=cluster.environment) as process:
        try:
            wait_for("the watch reaches the last change", lambda: "/last" in output.read_text())
        finally:
            process.terminate()
    return {json.loads(line).get("path") for line in output.read_text().splitlines()}


def verify(cluster):
    assert "/earlier" not in watched_paths(cluster, "rehomed", "/")

    paths = watched_paths(cluster, "watcher", "/watched")
    assert "/watched/listed/file" in paths and "/watched/closed/file" not in paths, paths
    assert "unrecorded" in cluster.dfs("audit", "--from", "0").stdout

    # These are the certificates from before the renewals.
    cluster.refused(1, "has expired", *using(cluster, "superseded"), "access", "renew")
    for name in ("copied", "in-grace"):
        cluster.dfs(*using(cluster, name), "stat", "/")

    # It comes from the address of its last session, which is no intrusion.
    cluster.refused(1, "revoked", *using(cluster, "running"), "stat", "/")
    assert "running" not in cluster.dfs("alerts").stdout


def verify_users(cluster):
    """Changes the access time of /home."""
    assert [(user["name"], user["uid"]) for user in json.loads(cluster.as_admin("--json", "user", "ls"))] == [("ann", 4001)]
