"""Two networks, and a slow link between them for kernels without netem.

A router passes each packet through tests/harness/delay-line.c and then through a token bucket. TCP runs from
end to end, so its handshakes, windows and retransmissions are those of a real link.
"""

import contextlib
import json
import os
import socket
import subprocess
from pathlib import Path
from unittest import SkipTest

from .basics import ROOT, need, run, wait_for
from .libc import call_libc
from .sandbox import NAMESPACES, kill_processes, new_namespace

ROUND_TRIP_MS = 50
BITS_PER_SECOND = 100_000_000
# More than any cluster on one machine reaches. The token bucket stays, because it counts the bytes.
UNLIMITED = 100_000_000_000


def configure(program, *lines):
    run(program, "-batch", "-", input="\n".join(lines) + "\n")


class Network:
    """A network namespace that ends with the sandbox, and so do its processes."""

    def __init__(self, sandbox, address=None):
        self.address = address
        with new_namespace("net"):
            self.descriptor = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
            run("ip", "link", "set", "lo", "up")
        self.path = f"/proc/{os.getpid()}/fd/{self.descriptor}"
        sandbox.cleanup.callback(os.close, self.descriptor)
        sandbox.cleanup.callback(self.kill_processes)

    @contextlib.contextmanager
    def entered(self):
        """The sockets and processes that this thread makes meanwhile are in this network."""
        with open("/proc/thread-self/ns/net") as outer:
            call_libc("setns", self.descriptor, NAMESPACES["net"])
            try:
                yield
            finally:
                call_libc("setns", outer.fileno(), NAMESPACES["net"])

    def kill_processes(self):
        kill_processes(os.readlink(self.path))


class Link:
    """Joins the two networks in `ends`. They reach nothing else."""

    def __init__(self, sandbox, directory):
        need("cc", "nft", "tc")
        if not os.access("/dev/net/tun", os.W_OK):
            raise SkipTest("needs /dev/net/tun")

        self.router = Network(sandbox)
        self.ends = [Network(sandbox, f"10.70.{number}.2") for number in range(2)]
        self.control = directory / "round-trip"
        with self.router.entered():
            # A delayed packet returns on another device than the one that leads to its sender.
            settings = {"ip_forward": "1", "conf/all/rp_filter": "0", "conf/default/rp_filter": "0"}
            for name, value in settings.items():
                Path("/proc/sys/net/ipv4", name).write_text(value)

            self._start_delay_line(sandbox, directory / "delay-line")
            for number, end in enumerate(self.ends):
                self._attach(number, end)
        self.shape()

    def _start_delay_line(self, sandbox, program):
        run("cc", "-O2", "-o", program, ROOT / "tests/harness/delay-line.c")
        os.mkfifo(self.control)
        process = subprocess.Popen([program, "delay", self.control], stdin=subprocess.DEVNULL)
        sandbox.cleanup.callback(process.wait)
        sandbox.cleanup.callback(process.kill)

        wait_for("the delay line has its device", lambda: "delay" in dict(socket.if_nameindex()).values())
        configure(
            "ip",
            "link set delay txqueuelen 10000 up",
            "address add 10.70.2.1/32 dev delay",
            "route add default dev delay table 1",
        )

    def _attach(self, number, end):
        device = f"end{number}"
        gateway = f"10.70.{number}.1"
        configure(
            "ip",
            f"link add {device} up type veth peer name wan netns {end.path}",
            f"address add {gateway}/24 dev {device}",
            f"rule add iif {device} table 1",
        )

        with end.entered():
            route = f"route add 10.70.0.0/16 via {gateway}"
            configure("ip", f"address add {end.address}/24 dev wan", "link set wan up", route)

    def shape(self, round_trip_ms=ROUND_TRIP_MS, bits_per_second=BITS_PER_SECOND):
        """The rate holds for each direction, and includes the headers of Ethernet frames."""
        # Without a reader this fails, where a plain open would hang.
        with open(os.open(self.control, os.O_WRONLY | os.O_NONBLOCK), "w") as control:
            print(round_trip_ms * 1000, file=control)

        # 10 ms of traffic. A bucket below 64 KiB would spend CPU time on splitting offloaded packets.
        bucket = f"tbf rate {bits_per_second}bit burst {bits_per_second // 800} latency {ROUND_TRIP_MS}ms"
        with self.router.entered():
            configure("tc", *(f"qdisc replace dev end{number} root handle 1: {bucket}" for number in (0, 1)))

    @contextlib.contextmanager
    def unshaped(self):
        """Without delay and at full speed."""
        self.shape(0, UNLIMITED)
        yield
        self.shape()

    def carried(self, to=None):
        """The bytes delivered so far, with their headers: to one end, or to both."""
        with self.router.entered():
            queues = json.loads(run("tc", "-json", "-statistics", "qdisc", "show").stdout)

        devices = [f"end{number}" for number, end in enumerate(self.ends) if to in (None, end)]
        return sum(queue["bytes"] for queue in queues if queue["dev"] in devices)

    def cut(self, *, reset=False, after_bytes=0):
        """Drops every packet, also those on their way. With `reset`, it answers each with a TCP reset."""
        packets = f"iifname delay meta l4proto tcp quota over {after_bytes} bytes"
        verdict = "reject with tcp reset" if reset else "drop"
        chain = f"type filter hook forward priority 0; {packets} counter name stopped {verdict};"
        self._nft(f"table ip cut {{ counter stopped {{ }}; chain forward {{ {chain} }}; }}")

    def stopped_packets(self):
        """The packets that the present cut has stopped."""
        listing = json.loads(self._nft("--json", "list counter ip cut stopped"))
        return listing["nftables"][-1]["counter"]["packets"]

    def mend(self):
        self._nft("delete table ip cut")

    def _nft(self, *arguments):
        with self.router.entered():
            return run("nft", *arguments).stdout
