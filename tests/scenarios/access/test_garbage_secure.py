"""A secure cluster survives malformed traffic on its ports, with bounded memory and few log lines."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from harness.basics import ROOT, has_ended, run, wait_for
from harness.local import LocalCluster


def resident_kib(pid):
    resident = re.search(r"VmRSS:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    assert resident, "the server has died"
    return int(resident[1])


@pytest.mark.parametrize("role", ["master", "chunkd"])
def test_files_stay_usable_while_a_server_receives_garbage(sandbox, role):
    cluster = LocalCluster(sandbox).up()
    assert cluster.status()["authentication"] == "required"
    source = sandbox.work / "source"
    source.write_bytes(os.urandom(3_000_000))
    # The baseline includes the memory that ordinary use takes.
    for copy in ("kept", "again", "again", "again"):
        run("cp", source, cluster.top / copy)
        run("cmp", source, cluster.top / copy)

    name = f"{role}-1"
    pid = cluster.pid(name)
    baseline_kib = resident_kib(pid)
    logged = len(cluster.log(name))
    address = tomllib.loads(cluster.config(name).read_text())["listen"]
    cases = sandbox.logs / "cases.log"
    with open(cases, "w") as output:
        command = [sys.executable, ROOT / "tests/cluster/garbage.py", address, role]
        sender = subprocess.Popen(command, stdout=output)

    def use_files_until_sender_ends():
        assert resident_kib(pid) < baseline_kib + 400_000
        run("cmp", source, cluster.top / "kept")
        (cluster.top / "written").write_text("x\n")
        return sender.poll() is not None

    wait_for("all garbage is sent", use_files_until_sender_ends, seconds=600, interval=0.1)
    assert sender.returncode == 0
    assert len(cases.read_text().splitlines()) >= 24

    assert cluster.pid(name) == pid
    assert not has_ended(pid)
    assert resident_kib(pid) < baseline_kib + 250_000
    assert cluster.log(name)[logged:].count("\n") < 60
    run("cmp", source, cluster.top / "kept")
    cluster.fsck()
