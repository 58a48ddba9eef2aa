"""Two clusters with separate keys, 50 ms and 100 Mbit/s apart, for a mirror at the target site."""

import os
import shutil
import uuid
from types import SimpleNamespace

from .basics import need
from .link import Link
from .loopback import Cluster

WITH_BOOT_ID = 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"'


class Site(Cluster):
    """Masters and three chunk daemons in one network, with authentication and default settings."""

    def __init__(self, sandbox, home, network, masters):
        need("unshare")
        self.network = network
        logs = home / "log"
        logs.mkdir(parents=True)
        sandbox.log_directories.append(logs)

        place = SimpleNamespace(work=home, logs=logs, cleanup=sandbox.cleanup)
        super().__init__(place, masters=masters, settings={"authentication": "required", "reserve": None})
        self.address = {name: at.replace("127.0.0.1", network.address) for name, at in self.address.items()}
        self.environment = os.environ | {"XDG_STATE_HOME": str(home / "state")}

        for name in self.masters:
            self.configure(name)
        for name in self.chunkds:
            self.configure(name, {"cluster_key_file": None, "credential": self._credential(name, "chunkd")})
            # `spawn` sets these only for a program that it starts directly.
            port = self.metrics_ports.setdefault(name, 9000 + len(self.metrics_ports))
            self.variables[name] = {"DFS_METRICS": port, "RUST_LOG": os.environ.get("DFS_LOG", "info")}
        self.environment["DFS_CREDENTIAL"] = str(self._credential("operator", "admin"))
        self.environment["DFS_MASTERS"] = ",".join(self.address[name] for name in self.masters)

    def _credential(self, name, role):
        path = self.home / "conf" / f"{name}.credential"
        config = self.config("master-1")
        self.run("dfs-master", "--config", config, "credential", name, "--role", role, "--out", path)
        return path

    def command(self, name, programs=None):
        command = super().command(name, programs)
        if name not in self.chunkds:
            return command

        # A client with the daemon's boot id would read its files directly, and not over the link.
        boot_id = self.home / "conf" / f"{name}.boot-id"
        if not boot_id.exists():
            boot_id.write_text(f"{uuid.uuid4()}\n")
        return ["unshare", "--mount", "sh", "-c", WITH_BOOT_ID, boot_id, *command]

    def run(self, *arguments, **more):
        with self.network.entered():
            return super().run(*arguments, **more)

    def refused(self, *arguments, **more):
        with self.network.entered():
            return super().refused(*arguments, **more)

    def spawn(self, name, command):
        with self.network.entered():
            super().spawn(name, command)

    def get(self, name, path="metrics"):
        with self.network.entered():
            return super().get(name, path)

    def destroy(self):
        """Kills every process of the site, and deletes its data and its key."""
        self.network.kill_processes()
        self.close()
        shutil.rmtree(self.home / "data")
        self.key.unlink()


class Sites:
    """A sandbox can hold several pairs, under different names."""

    def __init__(self, sandbox, name="sites", masters=3):
        home = sandbox.work / name
        home.mkdir()
        self.link = Link(sandbox, home)
        self.source = Site(sandbox, home / "source", self.link.ends[0], masters)
        self.target = Site(sandbox, home / "target", self.link.ends[1], masters)
        # All that the target site has of the source.
        self.credential = self.target.home / "conf" / "source.credential"

    def up(self):
        for site in (self.source, self.target):
            site.start(*site.masters, *site.chunkds)
        for site in (self.source, self.target):
            site.wait_ready()

        self.source.dfs("access", "create", "mirror", "--read-only", "--out", self.credential)
        return self

    def mirror_command(self, source_directory, target_directory, *options):
        """For `target.spawn`. It prints a line of JSON for each pass."""
        arguments = [source_directory, target_directory, "--from", self.credential, *options]
        return [self.target.programs / "dfs", "--json", "mirror", "run", *arguments]
