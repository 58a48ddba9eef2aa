"""A secure, encrypted cluster as an operator makes it: with `dfs cluster init`, `token` and `join`."""

import os
from pathlib import Path

from harness.loopback import Cluster

FIRST_PORTS = {"master": 7101, "chunkd": 7201}


class JoinedCluster(Cluster):
    """It begins with one master. A server's files are in etc/NAME, below the new working directory."""

    def __init__(self, sandbox):
        super().__init__(sandbox, masters=0, chunkds=0)
        os.chdir(self.home)
        self.environment = dict(os.environ)

        self.install("master", "init", "--replicas", 2, "--encrypt")
        self.environment["DFS_CREDENTIAL"] = str(self.home / "etc/master-1/admin.credential")
        self.up()

    def config(self, name):
        if name in self.address:
            return Path("etc", name, f"{name.split('-')[0]}.toml")
        return super().config(name)

    def install(self, role, *command):
        """Sets up the next server of a role with a subcommand of `dfs cluster`, and returns its name."""
        servers = self.masters if role == "master" else self.chunkds
        port = FIRST_PORTS[role] + len(servers)
        name = f"{role}-{len(servers) + 1}"
        servers.append(name)
        self.address[name] = f"127.0.0.1:{port}"

        options = ["--dir", f"etc/{name}", "--data", f"data/{name}", "--advertise", self.address[name]]
        assert f"Open TCP port {port} " in self.dfs("cluster", *command, *options).stdout

        with open(self.config(name), "a") as config:
            config.write('reserve = "8MiB"\n')
            if role == "master":
                config.write("certificate_lifetime_s = 120\nsession_ttl_s = 5\n")
        return name

    def token(self, role, *options):
        return self.dfs("cluster", "token", "--role", role, *options).stdout.strip()

    def join(self, role):
        return self.install(role, "join", self.token(role))

    def wait_all_vote(self):
        def count_voters():
            return sum(master["voter"] for master in self.status()["masters"])

        self.wait_for("the joined masters vote", lambda: count_voters() == len(self.masters))
        self.environment["DFS_MASTERS"] = ",".join(self.address[name] for name in self.masters)

    def create_identity(self, name, *options):
        """Its credential is the file of that name."""
        self.dfs("access", "create", name, *options, "--out", name)

    def mount_as(self, credential):
        self.variables["mount"] = {"DFS_CREDENTIAL": credential}
        return self.mount()
