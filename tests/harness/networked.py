"""A cluster with TLS, authentication and default settings. Each node has its own network namespace."""

import contextlib
import json
import os
import signal
import subprocess
import time

import namespaces
from namespaces import PORT

from .actor import PATIENCE, Actor
from .basics import PROGRAMS, detach, mounted, need, run, wait_for
from .libc import call_libc
from .sandbox import NAMESPACES
from .settings import write_settings

# The `dfs` command runs on the last of these machines, which no fault reaches.
CLIENTS = ["ka", "kb", "kc", "admin"]


class Node:
    """A master, a chunk daemon, a gateway or a mount. `process` is None while it is meant to be down."""

    def __init__(self, cluster, name, command):
        self.cluster = cluster
        self.name = name
        self.command = cluster.network.inside(name, *command)
        self.log = cluster.logs / f"{name}.log"
        self.process = None

    def start(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self.command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self.cluster.environment,
                start_new_session=True,
            )

    def assert_running(self):
        status = self.process.poll()
        assert status is None, f"{self.name} exited with {status}: {self.log.read_text()[-1000:]}"

    def stop(self, seconds=PATIENCE):
        """Returns the exit status after SIGTERM."""
        self.assert_running()
        self.process.terminate()
        status = self.process.wait(seconds)
        self.process = None
        return status

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait(PATIENCE)
            self.process = None


class Mount(Node):
    """A client machine. Its `workers` die with the mount, and start again with it."""

    def __init__(self, cluster, name, programs, options):
        self.path = cluster.work / "mnt" / name
        self.path.mkdir(parents=True)
        self.is_hard = not any(option == "soft" or option.startswith("timeout=") for option in options)
        self.workers = []
        self.pid_file = cluster.work / f"{name}.pid"
        flags = ["--foreground", "--pid-file", self.pid_file, "-o", ",".join(options)]
        super().__init__(cluster, name, [programs / "dfs-mount", *flags, self.path])

    def start(self):
        def is_mounted():
            self.assert_running()
            return mounted(str(self.path))

        super().start()
        wait_for(f"{self.name} is mounted", is_mounted, seconds=300, interval=0.1)
        for worker in self.workers:
            worker.start()

    def kill(self):
        killed_at = time.monotonic()
        super().kill()
        # Before the unmount, or they would write to the directory below the mount.
        for worker in self.workers:
            worker.kill(killed_at)
        if mounted(str(self.path)):
            detach(self.path)

    def take_over(self):
        """Replaces the mount's process, once. Faults cannot pause or kill the new one."""
        command = [self.cluster.programs / "dfs-mount", "--takeover", self.path]
        wait_for(f"{self.name} is taken over", lambda: run(*command, check=False).returncode == 0)
        self.cluster.cleanup.callback(os.kill, int(self.pid_file.read_text()), signal.SIGKILL)
        assert self.process.wait(PATIENCE) == 0
        self.process = None

    def actor(self, **environment):
        """A new process whose working directory is the root of this mount."""
        actor = Actor(environment)
        self.cluster.cleanup.callback(actor.kill)
        actor(os.chdir, str(self.path))
        return actor

    def sessions(self, *, dormant=False):
        own = [row for row in self.cluster.status()["sessions"] if row["client"] == self.name]
        return [row["session"] for row in own if row.get("dormant", False) == dormant]

    def wait_expired(self):
        wait_for(f"{self.name} has no live session", lambda: not self.sessions(), interval=2)

    def wait_reconnected(self):
        wait_for(f"{self.name} has a live session", self.sessions, interval=1)
        self.actor()(os.mkdir, f"reconnected-{time.monotonic_ns()}")


class NetworkedCluster:
    def __init__(self, sandbox):
        need("nft", "nsenter")
        self.work = sandbox.work / "cluster"
        self.logs = self.work / "log"
        self.programs = PROGRAMS
        self.network = None
        self.masters = []
        self.chunkds = []
        self.mounts = []
        self.gateways = []
        self.cleanup = contextlib.ExitStack()
        sandbox.cleanup.callback(self.close)
        sandbox.log_directories.append(self.logs)
        # Nothing of the caller's own dfs settings may apply.
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.work),
            "XDG_STATE_HOME": str(self.work / "state"),
            "NO_COLOR": "1",
            "RUST_LOG": os.environ.get("DFS_LOG", "info"),
        }

    def start(self, masters=1, **master_settings):
        names = [f"m{number}" for number in range(1, masters + 1)]
        self.network = namespaces.Cluster(self.work, names, ["c1", "c2", "c3"], CLIENTS)
        self.cleanup.callback(self.network.remove_network)
        self.network.make_network()

        peers = [{"id": number, "address": self.address(name)} for number, name in enumerate(names, 1)]
        common = {"peers": peers, "cluster_key_file": self.network.key, "authentication": "required"}
        for number, name in enumerate(names, 1):
            own = {"id": number, "data": self.work / "data" / name}
            self.masters.append(self._server("dfs-master", name, common | own | master_settings))
        for name in self.network.chunkds:
            own = {"host": name, "data": [self.work / "data" / name]}
            self.chunkds.append(self._server("dfs-chunkd", name, self._identity(name, "chunkd") | own))
            self.chunkds[-1].command += ["--maintenance-on-stop", "1m"]
        self._configure("cli", self._identity("cli", "admin"))

        for node in self.masters + self.chunkds:
            node.start()
        self.wait_ready()

    def mount(self, *options, programs=None):
        """Mounts on the next client machine."""
        name = CLIENTS[len(self.mounts + self.gateways)]
        credential = self.work / f"{name}.credential"
        self.dfs("access", "create", f"machine-{name}", "--out", credential)
        # Another machine cannot open the daemons' files, and may start while the masters are away.
        settings = {"name": name, "credential": credential, "local_reads": False, "connect_timeout_s": 300}
        config = self._configure(name, settings)

        mount = Mount(self, name, programs or self.programs, [f"config={config}", *options])
        self.mounts.append(mount)
        mount.start()
        return mount

    def gateway(self):
        """Serves S3 at the address of the next client machine."""
        name = CLIENTS[len(self.mounts + self.gateways)]
        listener = {"s3": self.address(name), "plain_http": True}
        config = self._configure(name, self._identity(name, "admin") | listener)

        gateway = Node(self, name, [self.programs / "dfs-gateway", "--config", config])
        self.gateways.append(gateway)
        gateway.start()
        return gateway

    def enter(self):
        """Moves the calling thread to the machine that no fault reaches."""
        with open(f"/run/netns/{self.network.tag}{CLIENTS[-1]}") as namespace:
            call_libc("setns", namespace.fileno(), NAMESPACES["net"])

    def address(self, name):
        return f"{self.network.address[name]}:{PORT}"

    def _configure(self, name, settings):
        return write_settings(self.work / f"{name}.toml", settings)

    def _server(self, program, name, settings):
        config = self._configure(name, {"listen": self.address(name)} | settings)
        return Node(self, name, [self.programs / program, "--config", config])

    def _identity(self, name, role):
        path = self.work / f"{name}.credential"
        config = self.work / "m1.toml"
        self.run("dfs-master", "--config", config, "credential", name, "--role", role, "--out", path)
        return {"credential": path, "masters": self.network.addresses().split(",")}

    def run(self, program, *arguments, check=True):
        command = self.network.inside(CLIENTS[-1], self.programs / program, *arguments)
        done = run(*command, check=False, timeout=300, env=self.environment)
        assert not check or done.returncode == 0, f"{program} {arguments}: {done.stdout}{done.stderr}"
        return done

    def dfs(self, *arguments, check=True):
        return self.run("dfs", "--config", self.work / "cli.toml", *arguments, check=check)

    def status(self):
        def ask():
            done = self.dfs("--json", "status", "--clients", check=False)
            return done.returncode == 0 and json.loads(done.stdout)

        return wait_for("a leader answers", ask)

    def leader(self):
        return next(self.masters[row["id"] - 1] for row in self.status()["masters"] if row["leader"])

    def wait_ready(self):
        def is_ready():
            for node in self.masters + self.chunkds:
                node.assert_running()
            return self.dfs("status", "--ready", str(len(self.chunkds)), check=False).returncode == 0

        wait_for("every chunk daemon is up", is_ready)

    def crashes(self):
        """The nodes that exited or panicked by themselves."""
        found = []
        for node in self.gateways + self.mounts + self.masters + self.chunkds:
            if node.process and node.process.poll() is not None:
                found.append(f"{node.name} exited with {node.process.returncode}")
            if node.log.exists() and b"panicked" in node.log.read_bytes():
                found.append(f"{node.name} panicked")
        return found

    def close(self):
        # The mounts end first, which releases every process that waits in one.
        for node in self.masters + self.chunkds + self.gateways + self.mounts:
            self.cleanup.callback(node.kill)
        self.cleanup.close()
