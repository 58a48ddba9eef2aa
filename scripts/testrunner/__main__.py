"""The command line of scripts/test: selects parts, builds what they need, and runs them."""

import argparse
import io
import os
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from . import cargo, checks, scenarios, scheduler, tools
from .part import Counting, Outcome, Part, SetupError
from .paths import ROOT, TARGET
from .report import Report

# Settings that would change what the gate tests, by the family that reads them.
FULL_SETTINGS = {
    "sim": ["DFS_SIM_SEED", "DFS_SIM_SEEDS", "DFS_SIM_FIRST_SEED", "DFS_SIM_DAEMONS"],
    "faults": ["DFS_FAULT_SEED", "DFS_FAULT_SECONDS"],
}
SIMULATOR = "tests/sim"
# Random cases for each property test in the gate. Most have 256 or more of their own.
GATE_PROPERTY_CASES = 16


def select(known: list[str], wanted: list[str]) -> list[str]:
    """The parts that the names stand for: a part's name, or its family's. None selects all."""
    selected = set()
    for name in wanted:
        matches = {part for part in known if name in (part, scenarios.family(part))}
        if not matches:
            raise LookupError(name)
        selected |= matches
    return [part for part in known if not wanted or part in selected]


@contextmanager
def timed(report: Report, name: str) -> Iterator[None]:
    """A step that prepares tests: it shows among the slowest parts, and counts as no test."""
    began = time.monotonic()
    cpu_before = scheduler.children_cpu_seconds()
    yield
    cpu_seconds = scheduler.children_cpu_seconds() - cpu_before
    report.add(Outcome(name, seconds=time.monotonic() - began, cpu_seconds=cpu_seconds))


def rust_tests(binaries: list[cargo.TestBinary], selected: list[str], processors: int) -> Iterator[Part]:
    if not any(binary.name == SIMULATOR for binary in binaries):
        raise SetupError("cargo has not built the simulator")
    for binary in binaries:
        simulator = binary.name == SIMULATOR
        if ("sim" if simulator else "unit") in selected:
            yield Part(
                "sim" if simulator else f"unit/{binary.name}",
                [str(binary.path), *(["--show-output"] if simulator else [])],
                timeout=4 * 3600 if simulator else 1200,
                load=processors / 2,
                background=simulator,
                counting=Counting.LIBTEST,
                env={"CARGO_MANIFEST_DIR": str(binary.package)},
                cwd=binary.package,
            )


def prepare(selected: list[str], report: Report, processors: int, *, full: bool) -> list[Part]:
    """Installs and builds what the selected parts need."""
    chosen = [name for name in selected if name in scenarios.FILES]
    need_programs = bool(chosen or checks.NEED_PROGRAMS.intersection(selected))
    with timed(report, "install"):
        tools.debian({"git": "git", "cc": "gcc", "make": "make"})
        static = [checks.part(name.split("/")[1], processors) for name in selected if name.startswith("check/")]
        if chosen:
            scenarios.install(chosen)
    env: dict[str, str] = {}
    programs = Path(os.environ["DFS_BIN_DIR"]) if os.environ.get("DFS_BIN_DIR") else None
    tests: list[Part] = []
    with timed(report, "build"):
        env |= scenarios.build_releases(chosen)
        cargo.adopt()
        families: list[str] = [name for name in ("unit", "sim") if name in selected]
        if full and "sim" in families:
            families.remove("sim")
            tests += rust_tests(cargo.build_optimised_simulator(), ["sim"], processors)
        if families or (need_programs and not programs and not full):
            tests += rust_tests(cargo.build_tests(), families, processors)
        if need_programs and not programs:
            programs = cargo.build_release() if full else TARGET / cargo.PROFILE
    if programs:
        env["DFS_BIN_DIR"] = str(programs.resolve())
    for part in static:
        if part.name in checks.NEED_PROGRAMS:
            part.env.update(env)
    return [*(scenarios.part(name, env, full=full) for name in chosen), *tests, *static]


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/test",
        usage="%(prog)s [full] [PART ...] [--list] [--verbose]",
        description="Runs the test gate, or with `full` every test at full size. Exit status: 0 passed, 1 failed, 2 bad input.",
        epilog="docs/TESTING.md has the settings.",
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="a family such as unit or tier, or one part such as posix/fsx")
    parser.add_argument("--list", action="store_true", help="print the names of the parts and run nothing")
    parser.add_argument("-v", "--verbose", action="store_true", help="print the output of parts that pass, too")
    arguments = parser.parse_intermixed_args()
    full = "full" in arguments.parts
    known = [*(f"check/{name}" for name in (checks.FULL if full else checks.GATE)), "unit", "sim", *scenarios.names(full=full)]
    try:
        selected = select(known, [name for name in arguments.parts if name != "full"])
    except LookupError as error:
        print(f"scripts/test: no part is named {error}: see scripts/test {'full ' * full}--list", file=sys.stderr)
        return 2
    if arguments.list:
        print(*selected, sep="\n")
        return 0

    os.chdir(ROOT)
    os.environ["DFS_TEST_SIZE"] = "full" if full else "short"
    os.environ["PATH"] += f":{os.environ.get('CARGO_HOME') or Path.home() / '.cargo'}/bin:/usr/sbin:/sbin"
    if not full:
        os.environ["PROPTEST_CASES"] = str(GATE_PROPERTY_CASES)
        for family, settings in FULL_SETTINGS.items():
            for name in settings:
                if os.environ.pop(name, None) is not None:
                    print(f"the gate ignores {name}: use scripts/test full {family}")
    report = Report(verbose=arguments.verbose, skips_fail=os.environ.get("CI", "").lower() not in ("", "0", "false"))
    processors = len(os.sched_getaffinity(0))
    try:
        with cargo.lock_target(), tempfile.TemporaryDirectory(prefix="dfs-state.") as state:
            # Clients store the masters that they learn of, which must not reach the user's home or the next run.
            os.environ["XDG_STATE_HOME"] = state
            scheduler.run(prepare(selected, report, processors, full=full), processors, report.add)
    except (SetupError, OSError) as error:
        report.add(Outcome("setup", failed=1, cause=str(error)))
    return 0 if report.close() else 1


if __name__ == "__main__":
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True, errors="replace")
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
