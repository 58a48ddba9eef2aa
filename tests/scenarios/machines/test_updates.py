"""An installation keeps needrestart from restarting dfs, and updatedb from walking it."""

import pytest

from harness.basics import PROGRAMS, ROOT, run
from harness.loopback import Cluster


@pytest.fixture
def installed(sandbox):
    run(ROOT / "deploy/install.sh", "--prefix", sandbox.work / "root", "--bin", PROGRAMS)
    return sandbox.work / "root"


@pytest.mark.needs("perl")
def test_needrestart_leaves_mounts_and_servers_running(installed):
    left = ["dfs-mount@mnt-dfs.service", "dfs-master.service", "dfs-chunkd.service"]
    script = "do shift; for $unit (@ARGV) { $unit =~ $_ && !$nrconf{override_rc}{$_} && print qq($unit\\n) for keys %{$nrconf{override_rc}} }"
    settings = installed / "etc/needrestart/conf.d/dfs.conf"
    assert run("perl", "-e", script, settings, *left, "dfs-gateway.service").stdout.split() == left


def test_updatedb_skips_the_type_of_a_mount(sandbox, installed):
    place = Cluster(sandbox, chunkds=0).up().mount()
    kind = run("findmnt", "--noheadings", "--output", "FSTYPE", place).stdout.strip()
    drop_in = installed / "usr/lib/systemd/system/plocate-updatedb.service.d/dfs.conf"
    assert f"--add-prunefs {kind}\n" in drop_in.read_text()
