"""Which parts a change can affect, by its paths."""

import functools
import subprocess
from collections.abc import Iterator
from fnmatch import fnmatchcase

from . import checks, crates, scenarios
from .part import SetupError
from .paths import ROOT

# A few seeds of the simulator. The gate runs `sim` instead.
FEW_SEEDS = "sim/seeds"
# These run in the simulator.
SIMULATED = {"proto", "env", "transport", "telemetry", "chunkfile", "bucket", "master", "chunkd", "client", "mirror"}
RUST_CHECKS = ["check/format", "check/clippy", "check/doc", "check/layout"]
LINTERS = {"shell": ["check/shellcheck"], "python": ["check/ruff", "check/mypy"]}

# Every pattern that matches a path adds its parts or families. A `*` also matches a slash.
RULES: dict[str, list[str]] = {
    # Every crate depends on these.
    "Cargo.*": [*RUST_CHECKS, "unit", FEW_SEEDS, "cluster/cli", "posix/programs", "gateway/s3"],
    ".cargo/*": [*RUST_CHECKS, "unit", FEW_SEEDS],
    "clippy.toml": ["check/clippy"],
    "rustfmt.toml": ["check/format"],
    "mypy.ini": ["check/mypy"],
    "ruff.toml": ["check/ruff"],
    ".shellcheckrc": ["check/shellcheck"],
    "proto/*": ["compatibility/stored_data", "cluster/garbage"],
    "proto/proto/*": ["check/buf"],
    "env/*": ["cluster/bad_input"],
    "transport/*": ["cluster/tls", "cluster/garbage", "access/access"],
    "telemetry/*": ["monitoring/prometheus"],
    "admin/*": ["commands/administration", "cluster/dead_masters"],
    "bucket/*": ["tier/objects", "tier/providers"],
    "chunkfile/*": ["cluster/failing_disk"],
    "chunkd/*": ["cluster/kill_chunkd_mid_dd", "cluster/failing_disk", "machines/disks", "machines/disk_commands"],
    "chunkd/src/forms/*": ["erasure/reads", "tier/objects"],
    "chunkd/src/data_dir/*": ["replication/unmounted_disk", "masters/cluster_history"],
    "master/*": ["monitoring/jobs", "cluster/three_masters"],
    "master/*/access/*": ["access/access", "access/tenants", "people/personal", "people/changed_identities"],
    "master/*/backup/*": ["backups", "cluster/backup"],
    "master/*/chunks/compact/*": ["reclaiming/dead_bytes"],
    "master/*/chunks/convert/*": ["erasure/conversion"],
    "master/*/chunks/dead_bytes/*": ["reclaiming/dead_bytes"],
    "master/*/chunks/gc/*": ["cluster/space"],
    "master/*/chunks/maintenance/*": ["replication/maintenance"],
    "master/*/chunks/nodes/*": ["replication/drain", "replication/reused_addresses"],
    "master/*/chunks/repair/*": ["cluster/repair", "erasure/repair"],
    "master/*/chunks/tiers/*": ["tier/copies", "tier/health"],
    "master/*/space/*": ["space", "reclaiming/full"],
    "master/*/encryption/*": ["access/encryption"],
    "master/*/fsck/*": ["masters/fsck"],
    "master/*/history/*": ["history/trash", "history/versions", "history/undo"],
    "master/*/monitor/*": ["audit", "people/top", "people/watch"],
    "master/*/namespace/*": ["cluster/two_mounts", "quotas"],
    "master/state/src/query/path.rs": ["python/names"],
    "master/raft/*": ["masters/power_cuts", "masters/wiped_master", "masters/checkpoint_transfer", "machines/masters"],
    "master/state/*": ["compatibility/stored_data", "posix/pjdfstest"],
    "master/raft/src/storage/*": ["engines"],
    "master/*/time*/*": ["history/wrong_clock"],
    "client/*": ["posix/programs", "cluster/two_mounts"],
    "client/*/async_meta/*": ["everyday", "posix/model"],
    "client/src/data/*": ["posix/fsx", "bytes/stress", "bytes/parallel_writes", "replication/striping", "defaults/many_cores"],
    "client/src/data/disk_cache/*": ["disk_cache", "cold_reads/traffic"],
    "client/src/data/re*": ["cold_reads/traffic"],
    "client/src/discovery/*": ["commands", "people/personal", "python/processes"],
    "client/src/facade/*": ["commands/files", "gateway/s3", "python"],
    "client/src/history/*": ["history/undo"],
    "client/src/journal/*": ["journal"],
    "client/src/session/*": ["faults/outages"],
    "client/src/users/*": ["people/users"],
    "client/src/vfs/recovery/*": ["journal", "faults/outages"],
    "client/src/vfs/sharing/*": ["mount/following", "mount/round_trips"],
    "mount/*": ["posix/pjdfstest", "posix/programs", "mount/names"],
    "mount/src/fuse/file_cache/*": ["bytes", "mount/sizes"],
    "mount/src/process/*": ["mount/mount_helper", "mount/crashes", "mount/takeover", "defaults/options"],
    "mount/src/procfs/*": ["callers", "people/personal", "people/overlay"],
    "cli/*": ["commands", "cluster/cli", "compatibility/json", "compatibility/generated"],
    "cli/src/local/*": ["cluster/homes"],
    "cli/src/machine_files/*": ["install/three_machines"],
    "mirror/*": ["mirror/passes", "mirror/comparison", "mirror/failover"],
    "csi/*": ["kubernetes/driver", "kubernetes/restarts", "kubernetes/security"],
    "python/*": ["python"],
    "gateway/src/*": ["gateway/guards", "compatibility/generated"],
    "gateway/src/s3/*": ["gateway/s3", "gateway/versions", "gateway/object_lock", "gateway/acls"],
    "gateway/src/webdav/*": ["gateway/webdav"],
    "gateway/src/console/*": ["console/file_calls", "console/access", "console/operations"],
    "gateway/assets/*": ["check/prettier", "check/eslint", "check/tsc", "console"],
    "gateway/*.cjs": ["check/eslint"],
    "gateway/jsconfig.json": ["check/tsc"],
    "deploy/*": ["check/units", "cluster/deploy"],
    "deploy/chunkd.toml": ["unit/chunkd"],
    "deploy/helm/*": ["kubernetes/chart"],
    "docs/reference/*": ["compatibility/generated"],
    "docs/reference/client-library.md": ["unit/client"],
    "bench/*": ["check/benchmarks", "check/layout", "benchmarks"],
    "scripts/bench": ["benchmarks"],
    "scripts/reference/*": ["compatibility/generated"],
    "scripts/test*": ["check/runner"],
    "tests/checks/benchmarks.py": ["check/benchmarks"],
    "tests/checks/layout.py": ["check/layout"],
    "tests/checks/runner.py": ["check/runner"],
    "tests/checks/units.sh": ["check/units"],
    "tests/cluster/lib.sh": ["cluster", "posix"],
    "tests/fixtures/*": ["compatibility", "unit/master"],
    "tests/model/*": ["posix/model", "everyday/model"],
    "tests/harness/*": ["commands/files", "mount/names", "faults/gateways", "benchmarks"],
    "tests/harness/python_package.py": ["python"],
    "tests/sim/*": ["sim"],
}


def git(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)


def default_base() -> str:
    """Where this branch has left its upstream, or else main."""
    has_upstream = git("rev-parse", "--verify", "@{upstream}").returncode == 0
    return "@{upstream}" if has_upstream else "main"


def paths(since: str) -> list[str]:
    """The files that differ from the last commit that HEAD shares with a revision. New files count too."""
    changed = git("diff", "-z", "--name-only", "--no-renames", "--merge-base", "--end-of-options", since, "--")
    if changed.returncode != 0:
        raise SetupError(f"cannot compare with {since}: {changed.stderr.partition(chr(10))[0]}")

    new = git("ls-files", "-z", "--others", "--exclude-standard")
    return sorted(filter(None, (changed.stdout + new.stdout).split("\0")))


@functools.cache
def source_of(scenario: str) -> str:
    return "".join(path.read_text() for path in scenarios.FILES[scenario] if path.is_file())


def scenarios_using(name: str) -> Iterator[str]:
    """The scenarios that a file is part of, that it is a helper of, or that name it."""
    path = ROOT / name
    is_helper = path.suffix == ".py" and not path.name.startswith("test_")
    for scenario, files in scenarios.FILES.items():
        is_part = any(path.is_relative_to(file) for file in files)
        is_its_helper = is_helper and not scenarios.is_script(scenario) and path.is_relative_to(files[0].parent)
        if is_part or is_its_helper or name in source_of(scenario):
            yield scenario


def parts_for(name: str) -> Iterator[str]:
    # The manual names files, settings and messages, so any change can outdate it.
    yield "check/docs"
    yield from scenarios_using(name)

    for pattern, parts in RULES.items():
        if fnmatchcase(name, pattern):
            yield from parts

    language = checks.language(ROOT / name) if (ROOT / name).is_file() else None
    if language:
        yield from LINTERS[language]

    crate = crates.owner(name)
    if crate is not None and name.endswith((".rs", ".proto", "Cargo.toml")):
        yield from RUST_CHECKS
        yield f"unit/{crate}"
        if crate.split("/")[0] in SIMULATED:
            yield FEW_SEEDS


def affected(changed: list[str], known: list[str]) -> list[str]:
    """The known parts that these files can affect, in the order of `known`."""
    wanted = {part for name in changed for part in parts_for(name)}
    parts = [part for part in known if wanted & {part, scenarios.family(part)}]
    if FEW_SEEDS in wanted and "sim" not in wanted:
        parts.append(FEW_SEEDS)
    return parts
