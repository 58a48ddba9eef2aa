"""The command line, and the environment variables that stand for options."""

import argparse
import os
import re
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TypeVar

from .table import CEILING, OTHER_FILE_SYSTEMS

Amount = TypeVar("Amount")

SIZES = ("full", "quick", "tiny")
PROFILES = ("installed", "production", "same-machine", "1ms", "production,same-machine")
VARIANTS = ("dfs-tls", "dfs-auth", "dfs-encrypt", "dfs-unobserved")
GROUPS = ("streams", "bulk", "rereads", "names", "sqlite", "tree")
INSTALLED_ONLY = ("everyday", "programs", "scale-out", "slow-disks")
SUITES = {
    "everyday": "tar, rsync, cp and git, as root and as ordinary users (the default)",
    "programs": "pip, make, git, Samba and S3, as root and as ordinary users",
    "scale-out": "streams over twelve servers, or from four clients, with slow links",
    "slow-disks": "streams over twelve servers with four slow disks each",
    "many-mounts": "the metadata operations of 1, 4 and 16 mounts, at a round trip of 1 ms",
    "micro": "streams, random I/O, metadata calls and SQLite, and then --two-mounts",
    "two-mounts": "two mounts work on the same files",
    "shared": "what a second mount costs the first",
    "round-trips": "the network round trips of each operation",
}
FEATURES = {
    "history": "the cost of snapshots, du, trash and quotas",
    "tenants": "the latency beside a busy identity, and the cost of empty quotas",
    "watch": "the delay of dfs watch, and its cost to a writer",
    "disks": "storage classes, fair shares and limits, on disks of a limited speed",
    "image": "the space and read speed of an image after ten random overwrites",
    "gateway": "S3 and WebDAV against dfs get and put; listings and memory",
    "erasure": "4+2 against three replicas, healthy and degraded",
    "python": "the Python package against a mount and s3fs: shuffled files, a stream, memory",
}
EPILOG = """\
These come first, and have their own --help:
  --scale, --s3, --mirror, --console, --disk-cache, --commit

environment:
  DFS_BIN_DIR          the programs to measure; without it, the release build is made
  DFS_TEST_DIR         where the clusters keep their data (/var/tmp)
  BENCH_GROUPS         only some of streams,bulk,rereads,names,sqlite,tree of --micro
  BENCH_PASSES         how often each round of --micro repeats the rows of `names`
  BENCH_TREE           a tar file: the source tree of --micro and --history
  BENCH_REMOTE=1       no short-circuit reads in the same-machine profile
  DFS_MASTER_SETTINGS  further settings of the masters, in profiles other than `installed`
  CEILING              a program that mounts an in-memory file system on its argument; --peers adds it
"""


@dataclass(frozen=True)
class Options:
    benchmark: str
    size: str
    rounds: int | None
    patterns: list[str]
    profile: str
    peers: list[str]
    against: Path | None
    tls: bool
    interleave: bool
    replicas: int
    out: Path | None
    groups: list[str]
    passes: int
    tree: Path | None
    remote_reads: bool
    master_settings: str
    ceiling: Path | None

    def amount(self, full: Amount, quick: Amount, tiny: Amount) -> Amount:
        return (full, quick, tiny)[SIZES.index(self.size)]

    def wants(self, row: str) -> bool:
        return not self.patterns or any(matches(row, pattern) for pattern in self.patterns)


def matches(row: str, pattern: str) -> bool:
    """A pattern stands for whole parts of a name: `team`, `git_*` and `team.git_add` all match `team.git_add`."""
    return fnmatchcase(f".{row}.", f"*.{pattern}.*")


def positive(text: str) -> int:
    if not re.fullmatch("[1-9][0-9]*", text):
        raise argparse.ArgumentTypeError(f"'{text}' is not a positive number")
    return int(text)


def words(text: str) -> list[str]:
    return text.split(",")


def absolute(text: str) -> Path:
    return Path(text).absolute()


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(
        prog="scripts/bench",
        description="Sets up clusters in network namespaces, and measures them. It needs root. See docs/BENCHMARKS.md.",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    benchmarks = made.add_argument_group("benchmarks").add_mutually_exclusive_group()
    for name, text in (SUITES | FEATURES).items():
        benchmarks.add_argument(f"--{name}", dest="benchmark", action="store_const", const=name, help=text)

    sizes = made.add_mutually_exclusive_group()
    sizes.add_argument("--quick", dest="size", action="store_const", const="quick", default="full", help="less work")
    sizes.add_argument("--tiny", dest="size", action="store_const", const="tiny", help="only enough to try the benchmark")
    made.add_argument("--rounds", type=positive, metavar="N")
    made.add_argument("--rows", type=words, default=[], metavar="PATTERN,...", help="only these, as in team,root.git_*")
    made.add_argument("--list", action="store_true", help="print the rows that --rows selects")

    rivals = made.add_mutually_exclusive_group()
    peers = f"compare with {', '.join(OTHER_FILE_SYSTEMS)}; --peers=NAME,... with some of them, or of {', '.join(VARIANTS)}"
    rivals.add_argument("--peers", type=words, default=[], metavar="", help=peers)
    rivals.add_argument("--against", type=absolute, metavar="DIR", help="compare with the dfs programs in DIR")
    made.add_argument("--profile", choices=PROFILES, metavar="NAME", help=f"how dfs is set up: {'; '.join(PROFILES)}")
    made.add_argument("--tls", action="store_true", help="the same-machine profile with TLS")
    made.add_argument("--interleave", action="store_true", help="keep all systems up, and alternate between them")
    made.add_argument("--replicas", type=positive, metavar="N", help="for --image (3)")
    made.add_argument("out", nargs="?", type=absolute, metavar="OUT", help="gets the results, between its marker lines if it has any")
    return made


def default_profile(given: argparse.Namespace) -> str:
    if given.benchmark == "round-trips":
        return "production"
    if given.benchmark == "many-mounts":
        return "1ms"
    if given.tls or given.benchmark == "shared" or {*VARIANTS, CEILING} & set(given.peers):
        return "same-machine"
    return "installed"


def path_in(variable: str) -> Path | None:
    return absolute(os.environ[variable]) if os.environ.get(variable) else None


def parse(arguments: list[str]) -> tuple[Options, bool]:
    """Also returns whether to list the rows only. Exits with 2 after a wrong option."""
    own = parser()
    ceiling = path_in("CEILING")
    # A bare --peers must not take OUT as its value.
    everybody = ",".join([*OTHER_FILE_SYSTEMS, CEILING] if ceiling else OTHER_FILE_SYSTEMS)
    given = own.parse_args([f"--peers={everybody}" if word == "--peers" else word for word in arguments])

    try:
        passes = positive(os.environ.get("BENCH_PASSES") or "1")
    except argparse.ArgumentTypeError as error:
        own.error(f"BENCH_PASSES: {error}")

    profile = given.profile or default_profile(given)
    groups = words(os.environ["BENCH_GROUPS"]) if os.environ.get("BENCH_GROUPS") else []
    wants_micro = profile != "installed" or any(os.environ.get(f"BENCH_{name}") for name in ("GROUPS", "PASSES", "TREE"))
    options = Options(
        benchmark=given.benchmark or ("micro" if wants_micro else "everyday"),
        size=given.size,
        rounds=given.rounds,
        patterns=given.rows,
        profile=profile,
        peers=given.peers,
        against=given.against,
        tls=given.tls,
        interleave=given.interleave,
        replicas=given.replicas or 3,
        out=given.out,
        groups=groups,
        passes=passes,
        tree=path_in("BENCH_TREE"),
        remote_reads=bool(os.environ.get("BENCH_REMOTE")),
        master_settings=os.environ.get("DFS_MASTER_SETTINGS", ""),
        ceiling=ceiling,
    )
    for is_wrong, message in rules(options, given):
        if is_wrong:
            own.error(message)
    return options, given.list


def rules(options: Options, given: argparse.Namespace) -> list[tuple[object, str]]:
    """Conditions that make a command line wrong, and their messages."""
    peers = set(options.peers)
    known = (*OTHER_FILE_SYSTEMS, *VARIANTS, CEILING)
    compares = peers or options.against or given.profile or options.tls or options.interleave
    is_installed = options.profile == "installed"
    programs = [options.against / name for name in ("dfs", "dfs-master", "dfs-chunkd", "dfs-mount") if options.against]
    return [
        (peers - set(known), f"--peers knows {', '.join(known)}"),
        (len(peers) < len(options.peers) or (options.tls and "dfs-tls" in peers), "--peers names a system twice"),
        (CEILING in peers and not (options.ceiling and os.access(options.ceiling, os.X_OK)), "CEILING must name a program"),
        (CEILING in peers and options.benchmark not in ("micro", "shared"), "the ceiling has no second mount"),
        (is_installed and peers - set(OTHER_FILE_SYSTEMS), f"the profile `installed` compares only with {', '.join(OTHER_FILE_SYSTEMS)}"),
        (options.benchmark in FEATURES and compares, f"--{options.benchmark} sets up its own clusters"),
        (options.benchmark in INSTALLED_ONLY and not is_installed, f"--{options.benchmark} needs the profile `installed`"),
        (options.benchmark == "slow-disks" and peers, "--slow-disks compares with no peer"),
        (options.benchmark == "scale-out" and peers - {"moosefs"}, "--scale-out compares only with moosefs"),
        (options.benchmark == "round-trips" and options.profile != "production", "--round-trips needs the profile `production`"),
        (options.tls and options.profile != "same-machine", "--tls needs the profile `same-machine`"),
        (options.against and "," in options.profile, "--against takes one profile"),
        (not all(os.access(program, os.X_OK) for program in programs), f"--against: a dfs program is missing in {options.against}"),
        (given.replicas and options.benchmark != "image", "--replicas is for --image"),
        (options.remote_reads and "same-machine" in (given.profile or ""), "--profile same-machine takes no BENCH_REMOTE"),
        (options.master_settings and is_installed and options.benchmark in SUITES, "DFS_MASTER_SETTINGS needs another --profile"),
        (set(options.groups) - set(GROUPS), f"BENCH_GROUPS takes some of {','.join(GROUPS)}"),
        (options.tree and not os.access(options.tree, os.R_OK), f"BENCH_TREE: cannot read {options.tree}"),
    ]
