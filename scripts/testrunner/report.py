"""What a run prints: each part as it ends, then the slowest parts, the skips, the failures and the totals."""

import re
import time

from .part import Outcome

SLOWEST = 10
FAILURE_LINES = 300


class Report:
    def __init__(self, *, verbose: bool, skips_fail: bool) -> None:
        self.verbose = verbose
        self.skips_fail = skips_fail
        self.outcomes: list[Outcome] = []
        self.began = time.monotonic()

    def add(self, outcome: Outcome) -> None:
        self.outcomes.append(outcome)
        verdict = "FAILED" if outcome.failed else "skipped" if outcome.skips and not outcome.passed else "ok"
        detail = outcome.cause or "; ".join(outcome.skips) or (f"{outcome.passed} tests" if outcome.passed > 1 else "")
        times = f"{outcome.seconds:.0f} s, {outcome.cpu_seconds:.0f} s CPU"
        print(f"{time.monotonic() - self.began:5.0f} s  {verdict:7} {outcome.name} ({times}) {detail}".rstrip())
        lines = [line for line in outcome.output.splitlines() if not re.fullmatch(r"test .* ok", line)]
        if outcome.failed and not self.verbose:
            lines = lines[-FAILURE_LINES:]
        elif not self.verbose:
            lines = [line for line in lines if line.startswith("NOTE: ")]
        for line in lines:
            print(f"    {line}")

    def close(self) -> bool:
        """Prints the summary, and returns whether the run has passed."""
        print(f"\nslowest parts of {time.monotonic() - self.began:.0f} s:")
        for outcome in sorted(self.outcomes, key=lambda outcome: -outcome.seconds)[:SLOWEST]:
            print(f"{outcome.seconds:7.0f} s  {outcome.name}")
        print(f"most CPU time of {sum(outcome.cpu_seconds for outcome in self.outcomes):.0f} s:")
        for outcome in sorted(self.outcomes, key=lambda outcome: -outcome.cpu_seconds)[:SLOWEST]:
            print(f"{outcome.cpu_seconds:7.0f} s  {outcome.name}")

        skips = [f"{outcome.name}: {reason}" for outcome in self.outcomes for reason in outcome.skips]
        for skip in skips:
            print(f"skipped: {skip}")
        for outcome in self.outcomes:
            if outcome.failed:
                print(f"FAILED: {outcome.name}: {outcome.cause}")
        passed = sum(outcome.passed for outcome in self.outcomes)
        failed = sum(outcome.failed for outcome in self.outcomes)
        if skips and self.skips_fail:
            print("FAILED: CI is set, so no test may be skipped")
        if not passed and not failed:
            print("FAILED: no test ran")
        print(f"\n{passed} passed, {failed} failed, {len(skips)} skipped")
        return passed > 0 and failed == 0 and not (skips and self.skips_fail)
