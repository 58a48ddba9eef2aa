"""A command with a personal credential outlives a pause that is longer than its certificate lasts."""

import os
import signal
import subprocess

import pytest

from harness.basics import freeze
from harness.clocks import fake_clock
from scenarios.everyday.secure_cluster import SecureCluster

from .lab import ANN

pytestmark = pytest.mark.needs("setpriv", "faketime")


def test_a_watch_goes_on_after_its_certificate_has_expired(sandbox):
    site = SecureCluster(sandbox)
    servers = ("master-1", "chunkd-1")
    clock = site.home / "clock"
    clock.write_text("+0m\n")
    for name in servers:
        site.variables[name] = site.variables.get(name, {}) | fake_clock(clock)
    site.up()
    top = site.mount_with_identity("machine", "")

    # Only the command itself loads the library, whose shared memory belongs to one user.
    faked = [f"{name}={value}" for name, value in fake_clock(clock).items()]
    # With its cache, the command would still see the old time after a short pause.
    faked.append("FAKETIME_NO_CACHE=1")
    as_ann = ["setpriv", f"--reuid={ANN}", f"--regid={ANN}", "--clear-groups", "env", "-i", f"PATH={os.environ['PATH']}"]
    command = [*as_ann, "XDG_CONFIG_HOME=/nowhere", *faked, sandbox.public_programs() / "dfs", "watch", top]

    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd="/") as watch:
        try:
            assert "from position" in watch.stdout.readline()
            freeze(watch.pid)

            # A new leader takes the later time at once, and the command must dial again.
            site.kill(*servers)
            clock.write_text("+20m\n")
            site.up()
            (top / "later").mkdir()
            site.dfs("sync", top)

            watch.send_signal(signal.SIGCONT)
            assert any(line.endswith("/later/\n") for line in watch.stdout)
        finally:
            watch.kill()

    assert "credential has expired" not in site.log("master-1")
