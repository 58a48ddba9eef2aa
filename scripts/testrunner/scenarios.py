"""Scenarios: the scripts in tests/cluster and tests/posix, which start real clusters."""

import os

from . import tools
from .part import Part
from .paths import ROOT

FAMILIES = ["cluster", "posix"]
# The release that some scenarios run beside this one. Building it is too slow for the gate.
PREVIOUS_RELEASE = "9fe006f"
NEED_PREVIOUS_RELEASE = {"cluster/feature_level", "cluster/rolling_upgrade", "cluster/wiped_master_mixed"}
UPGRADE_FROM_LEVEL_6 = "cluster/rolling_upgrade_level_6"

# The gate has no time for these. Each maps to a scenario of the same family that it runs.
FULL_ONLY = {
    "cluster/backup": "cluster/backup_retention",
    "cluster/become_secure": "cluster/access",
    "cluster/become_secure_tls": "cluster/access",
    "cluster/chaos": "cluster/power_cuts",
    "cluster/commands": "cluster/cli",
    "cluster/containers": "cluster/deploy",
    "cluster/cut": "cluster/dead_cluster",
    "cluster/dead_masters": "cluster/dead_cluster",
    "cluster/from_source": "cluster/deploy",
    "cluster/full_log_disk": "cluster/failing_disk",
    "cluster/garbage": "cluster/bad_input",
    "cluster/garbage_secure": "cluster/access",
    "cluster/gateway_clients": "cluster/gateway",
    "cluster/gateway_console": "cluster/gateway",
    "cluster/homes": "cluster/deploy",
    "cluster/kill9_after_fsync": "cluster/power_cuts",
    "cluster/kill_chunkd_mid_dd": "cluster/chunk_size_8",
    "cluster/lagging_masters": "cluster/wiped_master",
    "cluster/old_kernel": "cluster/two_mounts",
    "cluster/packages": "cluster/deploy",
    "cluster/prometheus": "cluster/monitor",
    "cluster/quickstart_tree": "posix/programs",
    "cluster/rolling_restart": "cluster/masters",
    "cluster/set": "cluster/repair",
    "cluster/slow_disk": "cluster/monitor",
    "cluster/slow_follower": "cluster/wiped_master",
    "cluster/three_masters": "cluster/masters",
    "cluster/tier": "cluster/stored_data",
    "cluster/tls": "cluster/access",
    "posix/databases": "posix/programs",
    "posix/stress": "posix/fsx",
}

# The processors that a scenario keeps busy on average, the longest scenarios first, so that none runs alone at the end.
LOADS = {
    "cluster/from_source": 2,
    "cluster/old_kernel": 1.5,
    "cluster/access": 0.5,
    "cluster/power_cuts": 0.5,
    "cluster/dead_cluster": 0.25,
    "cluster/two_mounts": 0.5,
    "cluster/cut": 0.75,
    "cluster/repair": 0.25,
    "cluster/undo": 0.5,
    "cluster/erasure": 0.25,
    "cluster/set": 0.25,
    "posix/promises": 0.5,
    "posix/callers": 1,
    "cluster/rolling_upgrade": 1,
    UPGRADE_FROM_LEVEL_6: 1,
    "cluster/slow_follower": 1,
    "posix/stress": 1,
    "cluster/chaos": 1,
    "posix/programs": 1,
    "posix/fsx": 1,
    "posix/model": 1,
    "cluster/takeover": 1,
    "cluster/quickstart_tree": 1,
}
USUAL_LOAD = 0.5
TIMEOUTS = {"cluster/from_source": 3600, "cluster/erasure": 2500}

PACKAGES = {
    "fusermount3": "fuse3",
    "sqlite3": "sqlite3",
    "nft": "nftables",
    "ip": "iproute2",
    "rsync": "rsync",
    "setfacl": "acl",
    "setfattr": "attr",
    "stress-ng": "stress-ng",
    "openssl": "openssl",
    "mke2fs": "e2fsprogs",
    "pgrep": "procps",
    "xz": "xz-utils",
    "/usr/lib/postgresql/15/bin/postgres": "postgresql-15",
}
PODMAN = {name: name for name in ("mmdebstrap", "podman", "runc", "iptables", "help2man")} | {"dh": "debhelper"}
PODMAN |= {f"/usr/lib/podman/{name}": name for name in ("netavark", "aardvark-dns")}
# Installed only for the scenario that needs them.
EXTRA_PACKAGES = {
    "cluster/packages": PODMAN | {"lintian": "lintian"},
    "cluster/containers": PODMAN | {"podman-compose": "podman-compose"},
    "cluster/gateway": {"litmus": "litmus", "curl": "curl"},
    "cluster/gateway_clients": {"aws": "awscli", "s3cmd": "s3cmd", "rclone": "rclone"},
    "cluster/gateway_console": {"chromium": "chromium"},
    "cluster/monitor": {"tmux": "tmux"},
    "cluster/prometheus": {"promtool": "prometheus"},
    "cluster/old_kernel": {"qemu-system-x86_64": "qemu-system-x86", "busybox": "busybox-static", "strip": "binutils", "/usr/bin/python3": "python3"},
}
NEED_S3_SERVER = {"cluster/stored_data", "cluster/tier"}
BOTO3 = ["boto3==1.45.8"]
PYTHON_PACKAGES = {"cluster/gateway": BOTO3, "cluster/gateway_clients": BOTO3, "cluster/gateway_console": [*BOTO3, "playwright==1.66.1"]}
CRATES = {
    "posix/pjdfstest": "pjdfstest",
    "posix/fsx": "fsx",
    "cluster/chaos": "fsx",
    "cluster/erasure": "fsx",
    "cluster/old_kernel": "pjdfstest",
    "cluster/takeover": "fsx",
}


def names(*, full: bool) -> list[str]:
    scripts = (script for family in FAMILIES for script in (ROOT / "tests" / family).glob("*.sh"))
    found = {f"{script.parent.name}/{script.stem}" for script in scripts if not script.stem.endswith("lib")}
    if not full:
        found -= NEED_PREVIOUS_RELEASE | {UPGRADE_FROM_LEVEL_6} | FULL_ONLY.keys()
    return [name for name in LOADS if name in found] + sorted(found - LOADS.keys())


def install(selected: list[str]) -> None:
    """A scenario checks by itself that its programs are there."""
    tools.debian(PACKAGES)
    for scenario in selected:
        tools.debian(EXTRA_PACKAGES.get(scenario, {}), recommends=False)
    for name in sorted({CRATES[scenario] for scenario in selected if scenario in CRATES}):
        tools.crate(name)
    if NEED_S3_SERVER.intersection(selected):
        tools.debian({"curl": "curl"})
        tools.conda("garage", "2.2.0")


def script(name: str) -> str:
    return str(ROOT / "tests" / f"{name}.sh")


def part(name: str, env: dict[str, str]) -> Part:
    if name in PYTHON_PACKAGES:
        env = env | {"PATH": f"{tools.python_packages(PYTHON_PACKAGES[name])}{os.pathsep}{os.environ['PATH']}"}
    return Part(name, [script(name)], load=LOADS.get(name, USUAL_LOAD), timeout=TIMEOUTS.get(name, Part.timeout), env=env)
