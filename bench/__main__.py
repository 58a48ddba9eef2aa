"""Runs a benchmark, and prints its results. Exit status: 0, 1 if anything failed or was wrong, 2 for a wrong option."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

from harness.basics import ROOT, run
from harness.sandbox import Sandbox, isolate_mounts
from testrunner import scenarios, tools

from . import rounds, table
from .features import disks, erasure, gateway, history, image, python, tenants, watch
from .options import Options, matches, parse
from .processes import ORDINARY, TEAM, Failure
from .suites import everyday, many_mounts, micro, programs, round_trips, scale_out, shared, two_mounts
from .systems.peers import PEERS
from .turn import Suite

SUITES = {
    "everyday": everyday.SUITE,
    "programs": programs.SUITE,
    "scale-out": scale_out.SUITE,
    "slow-disks": scale_out.SLOW_DISKS,
    "many-mounts": many_mounts.SUITE,
    "micro": micro.SUITE,
    "two-mounts": two_mounts.SUITE,
    "shared": shared.SUITE,
    "round-trips": round_trips.SUITE,
}
FEATURES = {
    "history": history.measure,
    "tenants": tenants.measure,
    "watch": watch.measure,
    "disks": disks.measure,
    "image": image.measure,
    "gateway": gateway.measure,
    "erasure": erasure.measure,
    "python": python.measure,
}
# Packages in tests/ with command lines of their own.
SEPARATE = {"--scale": "scale"} | {
    f"--{name}": f"{name.replace('-', '')}bench" for name in ("s3", "mirror", "console", "disk-cache", "commit")
}


def misuse(message: str) -> NoReturn:
    print(f"scripts/bench: error: {message}", file=sys.stderr)
    sys.exit(2)


def build(*more: str) -> None:
    if not os.environ.get("DFS_BIN_DIR"):
        subprocess.run(["cargo", "build", "--release", "--locked", "--bins", *more], cwd=ROOT, check=True)


def run_separate(flag: str, arguments: list[str]) -> None:
    interpreter = sys.executable
    if "--help" not in arguments:
        build()
    if flag == "--console":
        scenarios.install(["console/file_pages"])
        interpreter = str(Path(scenarios.pytest_program("console/file_pages")).with_name("python3"))
    os.execv(interpreter, [interpreter, "-B", "-P", "-m", SEPARATE[flag], *arguments])


def install(packages: dict[str, str]) -> None:
    """Installs the missing programs. Debian must not start their services."""
    policy = Path("/usr/sbin/policy-rc.d")
    with contextlib.ExitStack() as cleanup, contextlib.redirect_stdout(sys.stderr):
        if not all(map(tools.is_installed, packages)) and not policy.exists():
            cleanup.callback(policy.unlink)
            policy.write_text("#!/bin/sh\nexit 101\n")
            policy.chmod(0o755)
        tools.debian(packages, recommends=False)

    if missing := [package for program, package in packages.items() if not tools.is_installed(program)]:
        raise Failure(f"install {', '.join(missing)}")


@contextlib.contextmanager
def isolated(packages: dict[str, str], *, with_python: bool = False) -> Iterator[Sandbox]:
    """A sandbox in a mount namespace, with its own /run and its own users."""
    if os.geteuid() != 0 or not os.access("/dev/fuse", os.W_OK):
        raise Failure("it needs root and /dev/fuse")
    install(packages | {"ip": "iproute2"})
    if with_python:
        python.install_peers()
        build("--workspace", "--lib")
    else:
        build()

    isolate_mounts()
    with Sandbox() as sandbox:
        users = {"root": 0, ORDINARY.name: ORDINARY.id, "nobody": 65534}
        files = {
            "passwd": "".join(f"{name}:x:{number}:{number}::/:/bin/sh\n" for name, number in users.items()),
            "group": "".join(f"{name}:x:{number}:\n" for name, number in users.items()) + f"team:x:{TEAM}:{ORDINARY.name}\n",
        }
        for name, text in files.items():
            (sandbox.work / name).write_text(text)
            run("mount", "--bind", sandbox.work / name, f"/etc/{name}")
        run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run")
        yield sandbox


def labels_in(out: Path | None, options: Options) -> list[str]:
    """The tables of this run that a document has marker lines for."""
    document = out.read_text() if out and out.is_file() else ""
    wanted = [options.benchmark]
    if options.benchmark == "micro":
        wanted = list(dict.fromkeys([options.profile, *options.profile.split(",")]))

    found = [label for label in wanted if table.has_markers(document, label)]
    # A document with only other tables must not be overwritten.
    if not found and "<!-- bench-table" in document:
        misuse(f"{out} lacks the marker lines {' and '.join(table.markers(wanted[0]))}")
    return found


def run_suite(suite: Suite, options: Options) -> None:
    labels = labels_in(options.out, options)
    packages = dict(suite.packages)
    for peer in PEERS.keys() & options.peers:
        packages |= PEERS[peer].packages
    if options.profile == "1ms":
        packages["cc"] = "gcc"

    with isolated(packages) as sandbox:
        print(f"bench: {os.cpu_count()} cores, Linux {os.uname().release}, {time.strftime('%F %T')}", file=sys.stderr)
        inputs = sandbox.work / "inputs"
        inputs.mkdir()
        suite.prepare(options, inputs)
        results = rounds.run(suite, options, inputs)

    print(suite.report(results), end="")
    if options.out:
        text = options.out.read_text() if labels else suite.report(results)
        for label in labels:
            text = table.place(text, suite.report(table.of_profile(results, label)), label)
        options.out.write_text(text)
    if not table.is_success(results):
        raise Failure("a row failed")


def run_feature(options: Options) -> None:
    # It prints no table, so this refuses every document with tables.
    labels_in(options.out, options)

    lines = []
    with_python = options.benchmark == "python"
    packages = {} if with_python else {"fio": "fio", "curl": "curl"}
    with isolated(packages, with_python=with_python) as sandbox, rounds.logs_kept_after_error(sandbox):
        for line in FEATURES[options.benchmark](sandbox, options):
            print(line, flush=True)
            lines.append(f"{line}\n")
    if options.out:
        options.out.write_text("".join(lines))


def main(arguments: list[str]) -> None:
    if arguments and arguments[0] in SEPARATE:
        run_separate(arguments[0], arguments[1:])

    options, only_lists = parse(arguments)
    suite = SUITES.get(options.benchmark)
    rows = suite.rows if suite else ()
    if (only_lists or options.patterns) and not rows:
        misuse("--rows and --list are for --everyday, --programs, --scale-out, --slow-disks, --many-mounts and --two-mounts")
    for pattern in options.patterns:
        if not any(matches(row, pattern) for row in rows):
            misuse(f"no row matches '{pattern}'; see --list")

    if only_lists:
        print(*filter(options.wants, rows), sep="\n")
    elif suite:
        run_suite(suite, options)
    else:
        run_feature(options)


def interrupt(*_: object) -> None:
    # A second signal must not interrupt the clean-up.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    sys.exit(130)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, interrupt)
    signal.signal(signal.SIGINT, interrupt)
    try:
        main(sys.argv[1:])
    except (Failure, AssertionError, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"bench: {error}")
