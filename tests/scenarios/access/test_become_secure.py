"""An open cluster becomes secure one server at a time, as in docs/operations/secure.md, under a mount."""

import pytest

from harness.basics import run
from harness.calls import write_synced
from harness.loopback import Cluster
from harness.samples import Samples
from harness.settings import write_settings


class OpenCluster(Cluster):
    def __init__(self, sandbox, tls):
        settings = {"replicas": 2, "min_replicas": 2}
        super().__init__(sandbox, masters=3, chunkds=2, settings=settings)
        self.samples = Samples(self)
        self.edits = {name: {} for name in self.address}
        for name in self.address:
            self.edit(name, tls=tls)

        # An empty value would override the credential in the settings of the mount.
        del self.environment["DFS_AUTHORITY"]
        if tls:
            authority = self.home / "authority.pem"
            authority.write_text(run(*self.command("master-1"), "authority").stdout)
            self.environment["DFS_AUTHORITY"] = str(authority)

    def edit(self, name, **settings):
        self.edits[name] |= settings
        self.configure(name, self.edits[name])

    def issue_credential(self, name, *options):
        path = self.home / f"{name}.credential"
        self.run(
            "dfs-master", "credential", name, *options, "--out", path, "--config", self.config("master-1")
        )
        return path

    def mount_in_background(self):
        """Unlike with `mount`, its process may exit, as it does in a takeover."""
        self.place("mount").mkdir()
        config = write_settings(self.config("mount"), {})
        self.run(
            "dfs-mount", "-o", f"config={config}", "--log-file", self.logs / "mount.log", self.place("mount")
        )

    def set_authentication(self, mode, names):
        """Restarts each server in that mode, and then writes through the mount."""
        for name in names:
            self.edit(name, authentication=mode)
            self.restart(name)

            sample = self.samples.create(f"{name}-{mode}")
            write_synced(self.place("mount") / sample.name, sample.read_bytes())
            self.samples.verify(sample.name)


def accept_credentials(cluster):
    cluster.set_authentication("optional", cluster.masters)
    for name in cluster.chunkds:
        cluster.edit(name, credential=cluster.issue_credential(name, "--role", "chunkd"))
    cluster.set_authentication("optional", cluster.chunkds)


def give_clients_credentials(cluster):
    cluster.environment["DFS_CREDENTIAL"] = str(cluster.issue_credential("admin"))
    credential = cluster.home / "client.credential"
    cluster.dfs("access", "create", "client", "--out", credential)
    write_settings(cluster.config("mount"), {"credential": credential})
    cluster.run("dfs-mount", "--takeover", cluster.place("mount"))

    def mount_has_identity():
        return any(row["identity"] == "client" for row in cluster.json("status", "--clients")["sessions"])

    cluster.wait_for("the mount has its identity", mount_has_identity)


def require_credentials(cluster):
    for name in cluster.chunkds:
        cluster.edit(name, cluster_key_file=None)
    cluster.set_authentication("required", cluster.chunkds + cluster.masters)


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_an_open_cluster_becomes_secure_while_a_mount_writes(sandbox, tls):
    cluster = OpenCluster(sandbox, tls).up()
    cluster.wait_shown("the cluster is open")
    cluster.refused(1, "has no identities", "access", "ls")
    cluster.wait_replicated()
    cluster.mount_in_background()

    accept_credentials(cluster)
    create_admin = ["access", "create", "intruder", "--admin", "--out", cluster.home / "intruder"]
    cluster.refused(1, "credential is missing", *create_admin)
    cluster.wait_shown("the cluster is open")

    give_clients_credentials(cluster)
    require_credentials(cluster)
    cluster.refused(1, "credential is missing", "ls", "/", env=cluster.environment | {"DFS_CREDENTIAL": ""})
    assert "is open" not in cluster.dfs("status").stdout
    cluster.samples.verify()
    cluster.fsck()
