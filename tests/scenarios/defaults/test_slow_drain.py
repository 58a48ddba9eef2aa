"""The console waits for a leader that takes long over a drain, as one with many files does."""

import subprocess

import pytest

from scenarios.console.access import ask
from scenarios.gateway.site import User, start_site

# Longer than the two attempts of an ordinary request.
STALL_SECONDS = 18


@pytest.mark.needs("strace")
def test_a_drain_waits_for_a_slow_leader(sandbox):
    site = start_site(sandbox, chunkds=3)
    admin = User(site, "admin")
    node = ask(admin, "GET", "cluster")["nodes"][0]["id"]

    stall = ["--trace=fdatasync", f"--inject=fdatasync:delay_enter={STALL_SECONDS}s", "-o", "/dev/null"]
    command = ["timeout", str(STALL_SECONDS), "strace", "-fp", str(site.pid("master-1")), *stall]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as tracer:
        assert "attached" in tracer.stderr.readline()
        ask(admin, "POST", "drain", id=node)

    assert sum(node["draining"] for node in site.status()["nodes"]) == 1
