"""dfs, as the install page sets it up, and as `dfs local up` starts it."""

import json
import os
import subprocess
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from harness.basics import PROGRAMS, ROOT, run, wait_for

from ..processes import TIMEOUT_S
from .site import Machine, Site
from .system import COPIES, Mount, System


class Dfs(System):
    def __init__(self, site: Site, programs: Path = PROGRAMS) -> None:
        super().__init__(site)
        self.programs = programs
        self.admin = site.machine("server-1")
        # Options of the command. The environment may name the cluster instead.
        self.as_admin: list[object] = []
        self.environment["DFS_BIN_DIR"] = str(programs)
        self.environment |= {f"XDG_{kind.upper()}_HOME": str(site.folder(kind)) for kind in ("config", "state")}

    def dfs(self, *arguments: object) -> str:
        """Runs the command as an administrator."""
        return self.admin.run(self.programs / "dfs", *self.as_admin, *arguments, env=self.environment, timeout=TIMEOUT_S)

    def json(self, *arguments: object) -> Any:
        return json.loads(self.dfs("--json", *arguments))

    def requests(self, mount: Mount) -> int:
        """How many a mount has sent to the leader."""
        sessions = self.json("status", "--clients")["sessions"]
        return sum(session["requests"] for session in sessions if session["client"].endswith(str(mount.path)))


class Installed(Dfs):
    """Three masters, a chunk daemon on each storage machine, and clients that join with a token."""

    def __init__(self, site: Site, programs: Path = PROGRAMS) -> None:
        super().__init__(site, programs)
        self.chunkds: dict[Machine, subprocess.Popen[bytes]] = {}

    def start(self) -> None:
        first, *others = dict.fromkeys(self.servers() + self.storage())
        self._set_up(first, "init", "--role", ",".join(self._roles(first)), *self._server_options(first))
        self.as_admin = ["--config", self._settings(first) / "client.toml"]
        self._start_servers(first)

        for machine in others:
            self._set_up(machine, "join", self._token(",".join(self._roles(machine))), *self._server_options(machine))
            self._start_servers(machine)

        self._wait_for_servers()
        # The machines share a disk, so a client could open the daemons' files.
        self.environment["DFS_CLIENT__LOCAL_READS"] = "false"

    def model_disks(self, count: int, bytes_per_second: float, first: float | None = None) -> None:
        """Restarts each chunk daemon with this many disks of a limited speed. The first may have another."""
        library = self.site.directory / "disk-rate.so"
        run("cc", "-O2", "-shared", "-fPIC", "-o", library, ROOT / "tests/harness/disk-rate.c")
        model = {"LD_PRELOAD": str(library), "DISK_BYTES_PER_SECOND": str(bytes_per_second)}
        model["FIRST_DISK_BYTES_PER_SECOND"] = str(first or bytes_per_second)

        for daemon in self.chunkds.values():
            daemon.terminate()
            daemon.wait(TIMEOUT_S)
        wait_for("no chunk daemon is up", lambda: all(node["state"] != "up" for node in self.json("status")["nodes"]))

        for machine in self.chunkds:
            disks = tomllib.loads((self._settings(machine) / "chunkd.toml").read_text())["data"]
            disks += [str(self.site.folder(f"{machine.name}/disk-{number}")) for number in range(1, count)]
            self.chunkds[machine] = self._start_server(machine, "chunkd", model | {"DFS_CHUNKD__DATA": json.dumps(disks)})
        self._wait_for_servers()

    def _wait_for_servers(self) -> None:
        def all_serve() -> bool:
            status = self.json("status")
            voters = sum(master["voter"] for master in status["masters"])
            daemons = sum(node["state"] == "up" for node in status["nodes"])
            return bool(voters == COPIES and daemons == len(self.storage()))

        wait_for("all masters vote and all chunk daemons are up", all_serve)

    def client(self, machine: Machine, path: Path, options: Sequence[str]) -> Sequence[object]:
        self._set_up(machine, "join", self._token("client"))

        # As in dfs-mount@.service.
        options = ["recover", f"config={self._settings(machine)}/client.toml", *options]
        return [self.programs / "dfs-mount", "--foreground", "-o", ",".join(options), path]

    def _roles(self, machine: Machine) -> list[str]:
        return [role for role, machines in (("master", self.servers()), ("chunkd", self.storage())) if machine in machines]

    def _settings(self, machine: Machine) -> Path:
        return self.site.folder(f"{machine.name}/etc")

    def _server_options(self, machine: Machine) -> list[object]:
        return ["--advertise", machine.address, "--data", self.site.folder(f"{machine.name}/data")]

    def _token(self, roles: str) -> str:
        return self.dfs("--quiet", "--timeout", 60, "cluster", "token", "--role", roles).strip()

    def _set_up(self, machine: Machine, *arguments: object) -> None:
        machine.run(self.programs / "dfs", "cluster", *arguments, "--dir", self._settings(machine))

    def _start_servers(self, machine: Machine) -> None:
        for role in self._roles(machine):
            server = self._start_server(machine, role, {})
            if role == "chunkd":
                self.chunkds[machine] = server

    def _start_server(self, machine: Machine, role: str, variables: dict[str, str]) -> "subprocess.Popen[bytes]":
        command = [self.programs / f"dfs-{role}", "--config", self._settings(machine) / f"{role}.toml"]
        return machine.start(f"{machine.name}-{role}", *command, env=os.environ | variables)


class Local(Dfs):
    """`dfs local up` with these flags and environment variables. Its mounts are soft."""

    def __init__(
        self, site: Site, flags: list[str], variables: dict[str, str], *, programs: Path = PROGRAMS, local_reads: bool = True
    ) -> None:
        super().__init__(site, programs)
        self.flags = flags
        self.local_reads = local_reads
        self.home = site.directory / "home"
        self.environment |= variables
        site.sandbox.log_directories.append(self.home / "log")

    def start(self) -> None:
        self.environment |= self.json("local", "up", "--home", self.home, "--no-mount", *self.flags)["environment"]

    def client(self, machine: Machine, path: Path, options: Sequence[str]) -> Sequence[object]:
        config = self.site.directory / f"{path.name}.toml"
        config.write_text(f"local_reads = {json.dumps(self.local_reads)}\n")
        return [self.programs / "dfs-mount", "--foreground", "-o", ",".join([f"config={config}", *options]), path]

    def pid(self, name: str) -> int:
        return int((self.home / "run" / f"{name}.pid").read_text())
