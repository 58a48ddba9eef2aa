"""The smallest cluster that, like an installed one, requires authentication."""

from harness.loopback import Cluster


class SecureCluster(Cluster):
    """Commands and plain mounts act as the admin."""

    def __init__(self, sandbox, masters=1):
        super().__init__(sandbox, masters, 1, {"replicas": 1, "authentication": "required"})
        for role in ("admin", "chunkd"):
            self.run("dfs-master", "credential", role, "--role", role, "--config", self.config("master-1"), "--out", self.home / role)

        self.configure("chunkd-1", {"authentication": "required", "credential": self.home / "chunkd", "cluster_key_file": None})
        self.environment["DFS_CREDENTIAL"] = str(self.home / "admin")
        self.variables["chunkd-1"] = {"DFS_CREDENTIAL": self.home / "chunkd"}

    def mount_with_identity(self, name, identity, options="rw"):
        """`identity` has the options of `dfs access create`."""
        credential = self.home / f"{name}.credential"
        self.dfs("access", "create", name, *identity.split(), "--out", credential)
        return self.mount(name, options=f"{options},credential={credential}")

    def check_no_deferred_error(self, name):
        """A mount logs an error for each operation that fails after it was acknowledged."""
        assert not [line for line in self.log(name).splitlines() if " ERROR " in line]
