"""A part of a test run: one command, and how its output is judged."""

import enum
import re
from dataclasses import dataclass, field
from pathlib import Path

from .paths import ROOT

# The exit status of a scenario that cannot run here, as in Automake. It prints a `SKIP: reason` line first.
SKIP_STATUS = 77


class SetupError(Exception):
    """The run cannot begin. The message names the cause."""


class Counting(enum.Enum):
    """How many tests a part stands for."""

    WHOLE = enum.auto()
    LIBTEST = enum.auto()  # as many as the "test result" line of a Rust test binary says
    PYTEST = enum.auto()  # as many as pytest's last line says


@dataclass
class Part:
    name: str
    command: list[str]
    # Seconds until the part is stopped and fails.
    timeout: float = 1200
    # The processors it keeps busy on average. The scheduler runs parts side by side while their sum fits the machine.
    load: float = 1
    # It runs at idle priority beside the others, and so must not depend on real time. Its timeout starts when they have ended.
    background: bool = False
    # As root it gets a network namespace with only a loopback device, so no other part takes its ports.
    own_network: bool = False
    counting: Counting = Counting.WHOLE
    # How many tests the command names, if it does not run all of a Rust test binary.
    chosen_tests: int | None = None
    env: dict[str, str] = field(default_factory=dict)
    cwd: Path = ROOT
    # Why it cannot run here, if it cannot.
    unavailable: str | None = None


@dataclass
class Outcome:
    name: str
    seconds: float = 0
    cpu_seconds: float = 0
    passed: int = 0
    failed: int = 0
    skips: list[str] = field(default_factory=list)
    # Why it failed, in a few words.
    cause: str = ""
    output: str = ""


def count_pytest(outcome: Outcome) -> None:
    summaries = re.findall(r"^=+ (\d+ .+) in \d.* =+$", outcome.output, re.MULTILINE)
    if not summaries:
        outcome.cause = outcome.cause or "no test result"
        return

    counts = {word: int(number) for number, word in re.findall(r"(\d+) (\w+)", summaries[-1])}
    outcome.passed = counts.get("passed", 0)
    outcome.failed = counts.get("failed", 0)
    if "deselected" in counts:
        outcome.cause = outcome.cause or f"{counts['deselected']} tests were filtered out"


def judge(part: Part, status: int, output: str) -> Outcome:
    """Counts the tests of a part that has ended. A `SKIP:` line is a skipped test, also where the rest of the part passed."""
    outcome = Outcome(part.name, output=output, skips=re.findall(r"^SKIP: (.+)$", output, re.MULTILINE))
    if status == SKIP_STATUS and outcome.skips:
        return outcome
    if status != 0:
        outcome.cause = f"status {status}"
    if part.counting is Counting.LIBTEST:
        # The last such line: a failed test may quote the output of another test binary.
        results = re.findall(r"^test result: \w+\. (\d+) passed; (\d+) failed; \d+ ignored; \d+ measured; (\d+) filtered", output, re.MULTILINE)
        if results:
            outcome.passed, outcome.failed, filtered = map(int, results[-1])
            if filtered and outcome.passed != part.chosen_tests:
                outcome.cause = outcome.cause or f"{filtered} tests were filtered out"
        else:
            outcome.cause = outcome.cause or "no test result"
    elif part.counting is Counting.PYTEST:
        count_pytest(outcome)
    elif status == 0:
        outcome.passed = 1
    if outcome.cause:
        outcome.failed = max(outcome.failed, 1)
    return outcome
