"""The other benchmarks of bench/, without peers. Each checks its own results."""

import os

import pytest

from harness.basics import PROGRAMS, ROOT, run

from . import bench

pytestmark = pytest.mark.needs("fio", "cc", "make", "git", "curl", "smbd", "smbclient", "rclone")
# Options, and a row that comes late in their output.
CASES = {
    "programs": (["--programs", "--rows", "small"], "s3_remove.small"),
    "scale_out": (["--scale-out", "--rows", "servers,clients,repair"], "repair.lost_machine"),
    "slow_disks": (["--slow-disks"], "disks.eight_files_read"),
    "many_mounts": (["--many-mounts"], "shared.16.remove"),
    "micro": (["--micro"], "overwrite_own"),
    "builds": (["--against", PROGRAMS, "--profile", "production", "--interleave"], "small_files_geomean"),
    "delay": (["--profile", "1ms", "--two-mounts", "--rows", "handoff"], "handoff"),
    "shared": (["--shared"], "warm_stat"),
    "round_trips": (["--round-trips"], "shared_unlock"),
    "history": (["--history"], "snapshot_create"),
    "tenants": (["--tenants"], "mkdir_on_the_busy_mount"),
    "watch": (["--watch"], "writer_stalled_watcher"),
    "disks": (["--disks"], "synced_1MiB_hdd"),
    "image": (["--image", "--replicas", 1], "sequential read"),
    "gateway": (["--gateway"], "the listings too"),
    "erasure": (["--erasure"], "2 killed"),
    "python": (["--python"], "idle worker, s3fs"),
}


@pytest.mark.parametrize("case", CASES)
def test_it_runs_to_its_end(sandbox, case):
    archive = sandbox.work / "tree.tar"
    run("tar", "cf", archive, "-C", ROOT, "deploy")

    options, row = CASES[case]
    assert row in bench("--tiny", "--rounds", 1, *options, env=os.environ | {"BENCH_TREE": str(archive)}).stdout
