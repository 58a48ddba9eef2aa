"""The machines of one system. Each is a network namespace with a host name, and reaches only its own site."""

import contextlib
import os
import socket
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

from harness.basics import run
from harness.link import Network, configure
from harness.sandbox import Sandbox, new_namespace

from .delay import DelayLine


class Machine:
    def __init__(self, site: "Site", name: str, address: str) -> None:
        self.site = site
        self.name = name
        self.address = address
        self.network = Network(site.sandbox)

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """The processes that this thread starts meanwhile run on this machine."""
        with self.network.entered(), new_namespace("uts"):
            socket.sethostname(self.name)
            yield

    def run(self, *command: object, **more: object) -> str:
        with self.entered():
            return str(run(*command, **more).stdout)

    def start(self, log: str, *command: object, env: Mapping[str, str] | None = None) -> "subprocess.Popen[bytes]":
        """Starts a server, which ends with the sandbox."""
        with self.entered(), (self.site.logs / f"{log}.log").open("ab") as file:
            words = [str(word) for word in command]
            return subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=env, start_new_session=True)

    def limit_link(self, mib_per_second: int | None) -> None:
        """In each direction. None: no limit."""
        assert self.site.switch
        queue = f"tbf rate {mib_per_second}mibps burst 128k latency 20ms" if mib_per_second else "pfifo"
        for network, device in ((self.network, "eth0"), (self.site.switch, f"port{self.address.rpartition('.')[2]}")):
            with network.entered():
                configure("tc", f"qdisc replace dev {device} root {queue}")

    def is_listening(self, port: int) -> bool:
        with self.entered(), socket.socket() as probe:
            return probe.connect_ex((self.address, port)) == 0


class Site:
    """With `is_spread`, a switch joins its machines. Otherwise all names stand for one machine."""

    def __init__(self, sandbox: Sandbox, name: str, *, is_spread: bool = False, storage_machines: int = 0) -> None:
        self.sandbox = sandbox
        self.storage_machines = storage_machines
        self.directory: Path = sandbox.work / name
        self.logs = self.folder("log")
        self.machines: dict[str, Machine] = {}
        self.delay_line: DelayLine | None = None
        self.switch = Network(sandbox) if is_spread else None
        sandbox.log_directories.append(self.logs)

        if self.switch:
            with self.switch.entered():
                configure("ip", "link add switch up type bridge")

    def folder(self, name: str) -> Path:
        os.makedirs(self.directory / name, exist_ok=True)
        return self.directory / name

    def machine(self, name: str) -> Machine:
        """Makes it at the first call."""
        if not self.switch:
            name = "machine"
        if name not in self.machines:
            self.machines[name] = self._add(name, len(self.machines) + 1)
        return self.machines[name]

    def _add(self, name: str, number: int) -> Machine:
        machine = Machine(self, name, f"10.77.0.{number}")
        if not self.switch:
            # Some peers refuse 127.0.0.1.
            machine.run("ip", "address", "add", f"{machine.address}/32", "dev", "lo")
            return machine

        with self.switch.entered():
            configure("ip", f"link add port{number} up master switch type veth peer name eth0 netns {machine.network.path}")
        with machine.entered():
            configure("ip", f"address add {machine.address}/24 dev eth0", "link set eth0 up")
        return machine

    def set_round_trip(self, microseconds: int) -> float:
        """Delays all packets of a site with one machine. Returns the measured round-trip time in seconds."""
        with self.machine("machine").entered():
            if not self.delay_line:
                self.delay_line = DelayLine(self.directory)
            return self.delay_line.set(microseconds)
