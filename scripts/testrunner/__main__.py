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

from . import cargo, changes, checks, crates, loads, scenarios, scheduler, sources, tools
from .part import Counting, Outcome, Part, SetupError
from .paths import ROOT, SOURCE
from .report import Report

# Settings that would change what the gate tests, by the family that reads them.
FULL_SETTINGS = {
    "sim": ["DFS_SIM_SEED", "DFS_SIM_SEEDS", "DFS_SIM_FIRST_SEED", "DFS_SIM_DAEMONS"],
    "faults": ["DFS_FAULT_SEED", "DFS_FAULT_SECONDS"],
}
SIMULATOR = "tests/sim"
# The tests of the simulator that `changed` runs, each with one seed.
FEW_SEED_TESTS = [
    "no_seed_breaks_an_invariant",
    "what_was_synced_survives_power_cuts",
    "histories_of_shared_names_and_files_are_linearizable",
    "data_keeps_its_protection_in_every_form",
    "outages_lose_no_data_and_give_no_lock_two_holders",
]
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


def rust_part(name: str, binary: cargo.TestBinary, load: float) -> Part:
    return Part(
        name,
        [str(binary.path)],
        load=load,
        counting=Counting.LIBTEST,
        env={"CARGO_MANIFEST_DIR": str(binary.package)},
        cwd=binary.package,
    )


def simulator_part(name: str, binaries: list[cargo.TestBinary], processors: int) -> Part:
    binary = next((binary for binary in binaries if binary.name == SIMULATOR), None)
    if binary is None:
        raise SetupError("cargo has not built the simulator")

    part = rust_part(name, binary, processors / 2)
    part.command.append("--show-output")
    part.timeout = 4 * 3600
    part.background = True
    if name == changes.FEW_SEEDS:
        part.command += ["--exact", *FEW_SEED_TESTS]
        part.env["DFS_SIM_SEED"] = "1"
        part.chosen_tests = len(FEW_SEED_TESTS)
    return part


def unit_parts(selected: list[str], binaries: list[cargo.TestBinary], *, full: bool) -> Iterator[Part]:
    for binary in binaries:
        if binary.name != SIMULATOR and f"unit/{binary.package.relative_to(ROOT)}" in selected:
            name = f"unit/{binary.name}"
            yield rust_part(name, binary, loads.load_of(name, full=full))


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
        sources.update_copy(ROOT, SOURCE)
        simulations = [name for name in selected if scenarios.family(name) == "sim"]
        if full and simulations:
            tests.append(simulator_part(simulations.pop(), cargo.build_optimised_simulator(), processors))
        if simulations or any(scenarios.family(name) == "unit" for name in selected):
            binaries = cargo.build_tests()
            tests += unit_parts(selected, binaries, full=full)
            tests += [simulator_part(name, binaries, processors) for name in simulations]
        if need_programs and not programs:
            programs = cargo.build_release() if full else cargo.build_programs()
    if programs:
        env["DFS_BIN_DIR"] = str(programs.resolve())
    for part in static:
        if part.name in checks.NEED_PROGRAMS:
            part.env.update(env)
    parts = [*(scenarios.part(name, env, full=full) for name in chosen), *tests, *static]
    return sorted(parts, key=lambda part: loads.start_order(part.name, part.load))


def known_parts(*, full: bool) -> list[str]:
    static = [f"check/{name}" for name in (checks.FULL if full else checks.GATE)]
    units = [f"unit/{folder}" for folder in crates.FOLDERS]
    return [*static, *units, "sim", *scenarios.names(full=full)]


def choose(words: list[str], since: str | None) -> list[str]:
    """The parts that the command line asks for."""
    full = "full" in words
    known = known_parts(full=full)
    names = [word for word in words if word not in ("full", "changed")]
    try:
        named = select(known, names)
    except LookupError as error:
        raise SetupError(f"no part is named {error}: see scripts/test {'full ' * full}--list") from error

    if "changed" not in words:
        if since is not None:
            raise SetupError("--since needs the word changed")
        return named
    if full or names:
        raise SetupError("changed chooses the parts itself, and takes no other word")

    base = since or changes.default_base()
    changed = changes.paths(base)
    if not changed:
        raise SetupError(f"nothing has changed since {base}: name an earlier commit with --since")
    return changes.affected(changed, known)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/test",
        usage="%(prog)s [full] [PART ...] [OPTIONS]\n       %(prog)s changed [--since COMMIT] [OPTIONS]",
        description="Runs the test gate; with `full` every test at full size; with `changed` what a change can affect. "
        "Exit status: 0 passed, 1 failed, 2 bad input.",
        epilog="docs/TESTING.md has the settings.",
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="a family such as unit or tier, or one part such as posix/fsx")
    parser.add_argument("--since", metavar="COMMIT", help="where the change begins (default: the upstream branch, or else main)")
    parser.add_argument("--list", action="store_true", help="print the names of the parts and run nothing")
    parser.add_argument("--record", action="store_true", help="store the parts' timings, by which later runs schedule them")
    parser.add_argument("-v", "--verbose", action="store_true", help="print the output of parts that pass, too")
    arguments = parser.parse_intermixed_args()
    full = "full" in arguments.parts
    try:
        selected = choose(arguments.parts, arguments.since)
    except SetupError as error:
        print(f"scripts/test: {error}", file=sys.stderr)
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

    if arguments.record and not full:
        loads.record(report.outcomes, is_whole_gate=not arguments.parts)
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
