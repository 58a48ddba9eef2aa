"""Scenarios, which start real clusters: finds them, installs what they need, and makes them parts.

The keys of the tables are parts or families.
"""

import functools
import os
from pathlib import Path
from typing import TypeVar

from . import cargo, loads, tools
from .part import Counting, Part, SetupError
from .paths import ROOT

Value = TypeVar("Value")

TESTS = ROOT / "tests"
FAULT_SUITES = {
    "faults/programs": ["test_programs.py", "test_checks.py"],
    "faults/gateways": ["test_gateways.py"],
    "faults/outages": ["outages"],
}
# The commit of the last release, and the variable that names its programs.
RELEASES = {"0.3.0": ("6659bbe", "DFS_OLD_BIN_DIR")}
# These build dfs or its packages, or boot a kernel. The gate also leaves out what runs an earlier release.
FULL_ONLY = {"install/containers", "install/from_source", "install/packages", "install/wheel", "mount/old_kernel"}
# It repeats long scenarios with the other state engine.
FULL_ONLY |= {"engines/scripts"}
# It starts a Kubernetes.
FULL_ONLY |= {"kubernetes/cluster"}
# It needs an audit log that is larger than all buffers.
FULL_ONLY |= {"console/long_export"}
# It creates a million files.
FULL_ONLY |= {"mount/memory"}
# It starts a cluster for each benchmark.
FULL_ONLY |= {"benchmarks/others"}
# The tests of these parts mostly wait, so this many run at once.
WORKERS = {"faults/outages": 12, "journal/replay": 5, "journal/safety": 3}
# In the gate this part has only one test.
FULL_WORKERS = WORKERS | {"mirror/site_loss": 4}
# These need minutes of processor time, and get only a share of a slow machine.
TIMEOUTS = {"commands/large_directory": 2400, "compatibility/stored_data": 2400}
FULL_TIMEOUTS = {
    "mirror/site_loss": 3600,
    "callers/renames": 3600,
    "masters/power_cuts": 7200,
    "install": 3600,
    "kubernetes/cluster": 3600,
    "erasure": 3600,
    "reclaiming": 3600,
    "tier": 2400,
    "mount/memory": 2400,
    "mount/old_kernel": 3600,
    "compatibility": 2400,
    "bytes/stress": 1800,
}

PYTEST = "pytest==9.2.0"
FSSPEC = "fsspec==2027.1.0"
PYTHON_PACKAGES = [PYTEST, "pytest-xdist==3.9.0", "boto3==1.45.15", "playwright==1.66.1", "grpcio==1.86.1"]
PYTHON_PACKAGES += ["pyyaml==6.0.5"]
# These have a virtual environment of their own.
OWN_PYTHON_PACKAGES = {"python": [PYTEST, FSSPEC, "pyarrow==27.0.0", "zarr==3.1.6", "pandas==3.1.2"]}
# What `scripts/bench --python` compares the package with.
S3FS_PACKAGES = [FSSPEC, "s3fs==2027.1.0"]
AXE = ["axe-core@4.14.2"]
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
    "curl": "curl",
    "xz": "xz-utils",
    "/usr/lib/postgresql/15/bin/postgres": "postgresql-15",
}
PODMAN = {name: name for name in ("mmdebstrap", "podman", "runc", "iptables", "help2man")} | {"dh": "debhelper"}
PODMAN |= {f"/usr/lib/podman/{name}": name for name in ("netavark", "aardvark-dns")}
CONTAINERD = {name: name for name in ("containerd", "runc", "iptables")}
CONTAINERD |= {"/usr/lib/cni/bridge": "containernetworking-plugins", "busybox": "busybox-static"}
SAMBA = {"smbd": "samba", "/usr/lib/*/samba/vfs/shadow_copy2.so": "samba-vfs-modules", "smbclient": "smbclient"}
# Installed only for the scenario that needs them.
EXTRA_PACKAGES = {
    "backups/automatic": {"faketime": "faketime"},
    "benchmarks/everyday": {"git": "git"},
    "benchmarks/others": SAMBA | {name: name for name in ("fio", "git", "rclone")} | {"/usr/bin/pip3": "python3-pip"},
    "compatibility/migration_of_release": {"faketime": "faketime"},
    "commands/archive": {"setcap": "libcap2-bin"},
    "everyday": {"git": "git", "/usr/bin/python3": "python3"},
    "exports/nfs": {
        "ganesha.nfsd": "nfs-ganesha",
        "/usr/lib/*/ganesha/libfsalvfs.so": "nfs-ganesha-vfs",
        "nfs-ls": "libnfs-utils",
    },
    "exports/smb": SAMBA,
    "install/packages": PODMAN | {"lintian": "lintian"},
    "install/containers": PODMAN | {"podman-compose": "podman-compose"},
    "gateway/versions": {"faketime": "faketime"},
    "gateway/webdav": {"litmus": "litmus"},
    "gateway/failures": {"rclone": "rclone"},
    "gateway/clients": {"aws": "awscli", "s3cmd": "s3cmd", "rclone": "rclone"},
    "console": {"chromium": "chromium", "unzip": "unzip"},
    "console/access_pages": {"aws": "awscli", "rclone": "rclone"},
    "defaults/slow_drain": {"strace": "strace"},
    "history/snapshot_mounts": {"restic": "restic"},
    "history/versions": {"vim": "vim", "git": "git"},
    "history/wrong_clock": {"faketime": "faketime"},
    "kubernetes/cluster": CONTAINERD,
    "kubernetes/read_only": {"openssl": "openssl"},
    "kubernetes/security": {"openssl": "openssl"},
    "machines/masters": {"mkfs.btrfs": "btrfs-progs"},
    "masters/second_cluster": {"faketime": "faketime"},
    "mirror": {"git": "git"},
    "space/alert_space": {"faketime": "faketime"},
    "tier/clocks": {"faketime": "faketime"},
    "monitoring/monitor": {"tmux": "tmux"},
    "monitoring/prometheus": {"promtool": "prometheus"},
    "mount/deep_queues": {"fio": "fio"},
    "mount/sizes": {"strace": "strace"},
    "mount/old_kernel": {"qemu-system-x86_64": "qemu-system-x86", "busybox": "busybox-static", "strip": "binutils", "/usr/bin/python3": "python3"},
    "python": {"/usr/bin/python3": "python3"},
}
HELM = ("kubernetes-helm", "4.2.0", "helm")
# Each is a package, its version, and one of its programs.
CONDA_PACKAGES = {
    "kubernetes/chart": [HELM],
    "kubernetes/cluster": [
        HELM,
        ("kubernetes", "1.34.3", "kubelet"),
        ("etcd", "3.4.16", "etcd"),
        ("coredns", "1.8.4", "coredns"),
    ],
}
NEED_S3_SERVER = {"backups/verify", "compatibility/json", "compatibility/stored_data", "tier"}
NEED_S3_SERVER |= {"defaults/checks", "disk_cache/clusters"}
CRATES = {
    "posix/pjdfstest": "pjdfstest",
    "posix/fsx": "fsx",
    "cluster/chaos": "fsx",
    "erasure/conversion": "fsx",
    "mount/old_kernel": "pjdfstest",
    "mount/takeover": "fsx",
}


def find() -> dict[str, list[Path]]:
    """The files of each part: a shell script, or what pytest runs."""
    found = {name: [TESTS / "faults" / path for path in paths] for name, paths in FAULT_SUITES.items()}
    for module in TESTS.glob("scenarios/*/test_*.py"):
        found[f"{module.parent.name}/{module.stem.removeprefix('test_')}"] = [module]
    for script in [*TESTS.glob("cluster/*.sh"), *TESTS.glob("posix/*.sh")]:
        if not script.stem.endswith("lib"):
            found[f"{script.parent.name}/{script.stem}"] = [script]
    return found


FILES = find()


def family(name: str) -> str:
    return name.split("/")[0]


def look_up(table: dict[str, Value], name: str, default: Value) -> Value:
    return table.get(name, table.get(family(name), default))


def is_script(name: str) -> bool:
    return FILES[name][0].suffix == ".sh"


def releases(name: str) -> set[str]:
    """The earlier releases whose programs a part asks the harness for."""
    source = "".join(path.read_text() for path in FILES[name] if path.is_file())
    return {version for version in RELEASES if f'released("{version}")' in source}


def names(*, full: bool) -> list[str]:
    return sorted(name for name in FILES if full or not (name in FULL_ONLY or releases(name)))


def install(selected: list[str]) -> None:
    """A scenario checks by itself that its programs are there."""
    keys = {*selected, *map(family, selected)}
    extra: dict[str, str] = {}
    for key in keys:
        extra |= EXTRA_PACKAGES.get(key, {})
    tools.debian(PACKAGES)
    tools.debian(extra, recommends=False)

    for crate in sorted({CRATES[key] for key in keys & CRATES.keys()}):
        tools.crate(crate)
    for package in sorted({package for key in keys for package in CONDA_PACKAGES.get(key, [])}):
        tools.conda(*package)
    if keys & NEED_S3_SERVER:
        tools.conda("garage", "2.2.0")
    # Its sandbox reaches no registry.
    if "benchmarks/others" in keys:
        tools.system_python_packages(S3FS_PACKAGES)
    for name in selected:
        if not is_script(name):
            pytest_program(name)


def pytest_program(name: str) -> str:
    return pytest_with(*look_up(OWN_PYTHON_PACKAGES, name, PYTHON_PACKAGES))


@functools.cache
def pytest_with(*packages: str) -> str:
    return str(tools.python_packages(list(packages)) / "pytest")


def build_releases(selected: list[str]) -> dict[str, str]:
    """Builds the earlier releases that the parts need. Returns the variables that name their programs."""
    env = {}
    for version in sorted({version for name in selected for version in releases(name)}):
        commit, variable = RELEASES[version]
        env[variable] = os.path.abspath(os.environ.get(variable) or cargo.released_programs(commit))
    return env


def full_timeout(name: str) -> float:
    if name != "faults/programs":
        return look_up(FULL_TIMEOUTS, name, int(Part.timeout))

    seconds = os.environ.get("DFS_FAULT_SECONDS", "3600")
    if not seconds.isdecimal():
        raise SetupError(f"DFS_FAULT_SECONDS is not a number of seconds: {seconds}")
    return Part.timeout + 1.5 * int(seconds)


def part(name: str, env: dict[str, str], *, full: bool) -> Part:
    files = [str(path) for path in FILES[name]]
    timeout = full_timeout(name) if full else TIMEOUTS.get(name, Part.timeout)
    load = loads.load_of(name, full=full)
    if is_script(name):
        return Part(name, files, timeout=timeout, load=load, own_network=family(name) == "cluster", env=env)

    if family(name) == "console":
        env = env | {"DFS_AXE": str(tools.npm_packages(AXE) / "axe-core/axe.min.js")}

    workers = FULL_WORKERS if full else WORKERS
    parallel = [f"--numprocesses={workers[name]}"] if name in workers else []
    return Part(
        name,
        [pytest_program(name), "--color=no", *parallel, *files],
        timeout=timeout,
        load=load,
        counting=Counting.PYTEST,
        env=env | {"PYTHONDONTWRITEBYTECODE": "1"},
        unavailable=tools.missing(pytest_program(name)),
    )
