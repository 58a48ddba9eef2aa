"""The fault tests: the pytest package tests/faults."""

import os
from dataclasses import dataclass

from . import cargo, scenarios, tools
from .part import Counting, Part, SetupError
from .paths import ROOT

PYTEST = ["pytest==9.2.0", "pytest-xdist==3.9.0"]
# The last release without dormant sessions. Building it is too slow for the gate.
OLD_RELEASE = "e8adc1a"
OLD_MOUNTS = "faults/old_mounts"
PROGRAMS = "faults/programs"


@dataclass
class Suite:
    paths: list[str]
    # The tests mostly wait, so this many run at once.
    workers: int
    load: float


SUITES = {
    PROGRAMS: Suite(["test_programs.py", "test_checks.py"], workers=1, load=0.5),
    "faults/outages": Suite(["outages"], workers=12, load=0.75),
    OLD_MOUNTS: Suite(["test_old_mounts.py"], workers=3, load=0.25),
}


def names(*, full: bool) -> list[str]:
    return [name for name in SUITES if full or name != OLD_MOUNTS]


def install() -> None:
    tools.debian(scenarios.PACKAGES)
    tools.python_packages(PYTEST)


def build(selected: list[str]) -> dict[str, str]:
    """Builds the old release if a part needs it, and returns the variable that names its programs."""
    if not {OLD_MOUNTS, scenarios.UPGRADE_FROM_LEVEL_6}.intersection(selected):
        return {}
    variable = "DFS_OLD_MOUNT_BIN_DIR"
    return {variable: os.path.abspath(os.environ.get(variable) or cargo.released_programs(OLD_RELEASE))}


def part(name: str, env: dict[str, str], *, full: bool) -> Part:
    timeout = Part.timeout
    if name == PROGRAMS and full:
        seconds = os.environ.get("DFS_FAULT_SECONDS", "3600")
        if not seconds.isdecimal():
            raise SetupError(f"DFS_FAULT_SECONDS is not a number of seconds: {seconds}")
        timeout += 1.5 * int(seconds)

    suite = SUITES[name]
    pytest = str(tools.python_packages(PYTEST) / "pytest")
    parallel = [f"--numprocesses={suite.workers}"] if suite.workers > 1 else []
    return Part(
        name,
        [pytest, "--color=no", *parallel, *suite.paths],
        timeout=timeout,
        load=suite.load,
        counting=Counting.PYTEST,
        env=env | {"PYTHONDONTWRITEBYTECODE": "1"},
        cwd=ROOT / "tests/faults",
        unavailable=tools.missing(pytest),
    )
