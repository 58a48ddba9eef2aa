"""A cluster on fixed loopback ports of a sandbox, whose processes a test starts and stops one by one."""

import os
import re
import shutil
import subprocess
from pathlib import Path

from .basics import PATIENCE, PROGRAMS, detach, fetch, freeze, mounted, wait_for
from .calls import write_synced
from .commands import Commands
from .settings import write_key, write_settings


def simulate_reboot(data):
    """Changes a master's recorded boot id. After a kill within one boot it would trust its state store."""
    state = Path(data, "STATE")
    if not state.exists():
        # Only sled tells a power loss from a kill.
        assert Path(data, "IDENTITY").exists(), f"{data} is no data directory"
        return

    text, count = re.subn(r'(?m)^boot = ".*"$', 'boot = "an earlier boot"', state.read_text())
    assert count == 1, f"{state} has no boot id: {text!r}"
    write_synced(state, text.encode())


class Cluster(Commands):
    """master-N listens on port 7100 + N, and chunkd-N on 7200 + N. `settings` are those of the masters."""

    def __init__(self, sandbox, masters=1, chunkds=3, settings=None, *, programs=PROGRAMS):
        self.home = sandbox.work
        self.logs = sandbox.logs
        self.programs = programs
        self.settings = settings or {}
        self.masters = [f"master-{number}" for number in range(1, masters + 1)]
        self.chunkds = [f"chunkd-{number}" for number in range(1, chunkds + 1)]
        self.address = {name: f"127.0.0.1:{port}" for port, name in enumerate(self.masters, 7101)}
        self.address |= {name: f"127.0.0.1:{port}" for port, name in enumerate(self.chunkds, 7201)}
        self.processes = {}
        self.metrics_ports = {}
        # Further environment variables, by the name of the process.
        self.variables = {}
        sandbox.cleanup.callback(self.close)

        for directory in ("data", "conf", "mnt"):
            (self.home / directory).mkdir(exist_ok=True)
        self.key = self.home / "cluster.key"
        if not self.key.exists():
            write_key(self.key)
        self.environment = os.environ | {
            "DFS_MASTERS": ",".join(self.address[name] for name in self.masters),
            "DFS_AUTHORITY": "",
            "DFS_CLUSTER_KEY_FILE": str(self.key),
        }
        for name in self.address:
            self.configure(name)

    def data(self, name):
        return self.home / "data" / name

    def config(self, name):
        return self.home / "conf" / f"{name}.toml"

    def place(self, name):
        return self.home / "mnt" / name

    def configure(self, name, changes=None):
        """Writes a server's settings: those it began with, and the changes. None removes a key."""
        values = {"listen": self.address[name], "cluster_key_file": self.key}
        addresses = [self.address[master] for master in self.masters]
        if name in self.masters:
            values |= {"id": self.masters.index(name) + 1, "data": self.data(name), "reserve": "4MiB"}
            values["peers"] = [{"id": number, "address": peer} for number, peer in enumerate(addresses, 1)]
            values |= self.settings
        else:
            values |= {"masters": addresses, "data": [self.data(name)], "host": name}
        write_settings(self.config(name), values | (changes or {}))

    def configure_extra_master(self, name, changes=None):
        """Writes the settings of a master that is not in the group, and knows no peer."""
        number = int(name.removeprefix("master-"))
        self.address[name] = f"127.0.0.1:{7100 + number}"
        values = {"id": number, "listen": self.address[name], "cluster_key_file": self.key}
        values |= {"data": self.data(name), "reserve": "4MiB"}
        write_settings(self.config(name), values | (changes or {}))

    def wipe(self, name):
        """Replaces a server's machine: a master also loses the record of its first start."""
        assert name not in self.processes, f"{name} is running"
        shutil.rmtree(self.data(name))
        if name.startswith("master-"):
            for record in self.key.parent.glob(f"started-*-{name.removeprefix('master-')}"):
                record.unlink()

    # ---- processes ----

    def command(self, name, programs=None):
        """A server's command line."""
        return [f"{programs or self.programs}/dfs-{name.split('-')[0]}", "--config", self.config(name)]

    def spawn(self, name, command):
        assert name not in self.processes, f"{name} is running already"
        variables = {}
        if Path(command[0]).name.startswith("dfs-"):
            variables["DFS_METRICS"] = self.metrics_ports.setdefault(name, 9000 + len(self.metrics_ports))
            variables["RUST_LOG"] = os.environ.get("DFS_LOG", "info")
        variables |= self.variables.get(name, {})
        own = {key: str(value) for key, value in variables.items() if value is not None}

        with open(self.logs / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self.environment | own,
                start_new_session=True,
            )

    def start(self, *names, programs=None):
        for name in names:
            self.spawn(name, self.command(name, programs))

    def restart(self, *names, programs=None):
        """Restarts servers one after the other, each when the cluster is ready again."""
        for name in names:
            self.stop(name)
            logged = len(self.log(name))
            self.start(name, programs=programs)
            self.wait_logged(name, "attached to the master" if name in self.chunkds else "serving", logged)
            self.wait_ready()

    def up(self):
        self.start(*self.masters, *self.chunkds)
        self.wait_ready()
        return self

    def mount(self, name="mount", *, options="noatime", settings=None, programs=None, wrapper=()):
        place = self.place(name)
        place.mkdir(exist_ok=True)
        # The default name of a mount's session contains its path.
        config = write_settings(self.config(name), {"name": name} | (settings or {}))

        program = f"{programs or self.programs}/dfs-mount"
        self.spawn(name, [*wrapper, program, "--foreground", "-o", f"{options},config={config}", place])
        self.wait_for(f"{name} is mounted", lambda: mounted(place))
        return place

    def take_over(self, name):
        """Replaces a mount's process. The new one is not in `processes`."""
        old = self.processes.pop(name, None)

        # On a busy machine the new process can miss its deadline, and the old one goes on.
        command = ("dfs-mount", "--takeover", self.place(name))
        wait_for(f"{name} is taken over", lambda: self.run(*command, check=False).returncode == 0)
        if old:
            old.wait(60)

    def stop(self, *names):
        """Stops servers or mounts cleanly, one after the other."""
        for name in names:
            self.processes[name].terminate()
            status = self.processes[name].wait(60)
            self.kill(name)
            assert status == 0, f"{name} exited with {status} on SIGTERM"

    def kill(self, *names):
        """Kills them at the same moment."""
        for name in names:
            self.processes[name].kill()
        for name in names:
            self.processes.pop(name).wait(PATIENCE)
            if mounted(self.place(name)):
                detach(self.place(name))

    def freeze(self, *names):
        freeze(*(self.processes[name].pid for name in names))

    def close(self):
        self.kill(*self.processes)

    # ---- waiting ----

    def wait_for(self, what, condition, seconds=PATIENCE, interval=None):
        """Returns the condition's first true value, and fails at once if a process exits."""

        def is_met():
            for name, process in self.processes.items():
                assert process.poll() is None, f"{name} exited before {what}: {self.log(name)[-500:]}"
            return condition()

        return wait_for(what, is_met, seconds, interval)

    def wait_ready(self, chunkds=None):
        """Waits for a leader that has this many chunk daemons, or all."""
        count = len(self.chunkds) if chunkds is None else chunkds
        ready = ("--timeout", 2, "status", "--ready", count)
        self.wait_for("the cluster is ready", lambda: self.succeeds(*ready))

    def wait_replicated(self):
        """Waits until every master has a log entry that is written after this call."""
        self.wait_ready()
        before = self.status()["applied"]
        # Opening a session writes an entry.
        self.dfs("stat", "/")

        def has_caught_up(master):
            return master["leader"] or (master["voter"] and master["matched"] > before)

        self.wait_for("every master has caught up", lambda: all(map(has_caught_up, self.status()["masters"])))

    def wait_logged(self, name, pattern, offset=0):
        """Returns the match. The process may exit."""
        return wait_for(f"{name} logs {pattern}", lambda: re.search(pattern, self.log(name)[offset:]))

    # ---- observing ----

    def log(self, name):
        """Its complete lines, from all its starts."""
        return (self.logs / f"{name}.log").read_text().rpartition("\n")[0]

    def node_id(self, name):
        """A chunk daemon's id, as messages show it."""
        number = re.search(r"(?m)^node = (\d+)$", (self.data(name) / "IDENTITY").read_text())[1]
        return f"{int(number):016x}"

    def get(self, name, path="metrics"):
        return fetch(f"http://127.0.0.1:{self.metrics_ports[name]}/{path}")

    def metric(self, name, series):
        status, text = self.get(name)
        assert status == 200, text
        return sum(map(float, re.findall(f"^{re.escape(series)} (.*)", text, re.MULTILINE)))

    def as_admin(self, *arguments):
        """Runs dfs with a new admin credential, and returns its output."""
        name = f"admin-{os.urandom(4).hex()}"
        path = self.home / "conf" / name
        self.run("dfs-master", "credential", name, "--config", self.config("master-1"), "--out", path)
        return self.dfs("--credential", path, *arguments).stdout
