"""Network delay on the loopback device. Every pair of processes gets the same round-trip time."""

import os
import socket
import statistics
import subprocess
from pathlib import Path

from harness.basics import ROOT, run, wait_for
from harness.link import configure

from ..processes import seconds_of

SAMPLES = 25
SETTINGS = {
    # Packets return with local addresses.
    "conf/delay/accept_local": "1",
    "conf/delay/route_localnet": "1",
    "conf/delay/rp_filter": "0",
    "conf/all/rp_filter": "0",
    # Reno does not pace packets, which would add delays that depend on earlier traffic.
    "tcp_congestion_control": "reno",
}


class DelayLine:
    """It acts on the network namespace of the calling thread."""

    def __init__(self, directory: Path) -> None:
        program = directory / "delay-line"
        run("cc", "-O2", "-o", program, ROOT / "tests/harness/delay-line.c")

        self.control = directory / "round-trip"
        os.mkfifo(self.control)
        self.process = subprocess.Popen([program, "delay", self.control], stdin=subprocess.DEVNULL)
        wait_for("the delay line has its device", lambda: "delay" in dict(socket.if_nameindex()).values())

        for name, value in SETTINGS.items():
            Path("/proc/sys/net/ipv4", name).write_text(value)
        # The kernel drops these packets on a device without an address.
        configure("ip", "link set delay mtu 65535 txqueuelen 10000 up", "address add 10.77.1.1/32 dev delay")
        redirect = "u32 match u32 0 0 action mirred egress redirect dev delay"
        configure("tc", "qdisc add dev lo clsact", f"filter add dev lo egress protocol ip {redirect}")

    def set(self, microseconds: int) -> float:
        """Returns the measured round-trip time in seconds, which includes the time that processes take to wake up."""
        # Without a reader this fails, where a plain open would hang.
        with open(os.open(self.control, os.O_WRONLY | os.O_NONBLOCK), "w") as control:
            print(microseconds, file=control)
        return measure()


def measure() -> float:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname(), 5) as client:
        server, _ = listener.accept()

        def exchange() -> None:
            client.send(b"x")
            server.send(server.recv(1))
            client.recv(1)

        with server:
            server.settimeout(5)
            return statistics.median(seconds_of(exchange) for _ in range(SAMPLES))
