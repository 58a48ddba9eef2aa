"""Runs parts side by side within the machine's processors, each within its time limit."""

import contextlib
import functools
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from .part import Outcome, Part, judge
from .run_queue import RunQueue

# Seconds between SIGTERM and SIGKILL: a scenario unmounts and stops its daemons meanwhile.
GRACE = 60
# With autogroups the kernel shares processors between sessions first, so idle priority alone would not yield.
IDLE_PRIORITY = ["bash", "-c", 'echo 19 2>/dev/null >/proc/self/autogroup; exec chrt --idle 0 "$@"', "idle"]
REAPER = [sys.executable, "-I", "-S", str(Path(__file__).with_name("reaper.py"))]
# `dfs sync` opens every mount that it sees, and a new namespace keeps copies of them all. Either would
# disturb the unmount of another part.
OWN_MOUNTS = ["unshare", "--mount", "--propagation", "private"]
OWN_NETWORK = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]


@functools.cache
def can_isolate() -> bool:
    return subprocess.run([*OWN_MOUNTS, "true"], capture_output=True, check=False).returncode == 0


def wrapped_command(part: Part) -> list[str]:
    command = list(REAPER)
    if can_isolate():
        command += OWN_MOUNTS
        if part.own_network:
            command += OWN_NETWORK
    if part.background:
        command += IDLE_PRIORITY
    return command + part.command


def children_cpu_seconds() -> float:
    """The CPU time of all child processes that have been waited for."""
    times = os.times()
    return times.children_user + times.children_system


class Running:
    """A part's process, which leads a session of its own."""

    def __init__(self, part: Part) -> None:
        self.part = part
        self.began = time.monotonic()
        self.deadline = self.began + part.timeout
        self.stopped_at: float | None = None
        with contextlib.ExitStack() as on_error:
            self.log = on_error.enter_context(tempfile.TemporaryFile())
            self.process = subprocess.Popen(
                wrapped_command(part),
                cwd=part.cwd,
                env=os.environ | part.env,
                stdin=subprocess.DEVNULL,
                stdout=self.log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
            on_error.pop_all()

    def stop(self) -> None:
        if self.stopped_at is None:
            self.stopped_at = time.monotonic()
            self._signal(signal.SIGTERM)

    def _signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)

    def poll(self, *, foreground_runs: bool = False) -> Outcome | None:
        """The outcome, once the process has ended. Enforces the time limit."""
        now = time.monotonic()
        # A background part may get no processor time until the others have ended.
        if self.part.background and foreground_runs:
            self.deadline = now + self.part.timeout

        cpu_before = children_cpu_seconds()
        if self.process.poll() is None:
            if now > self.deadline:
                self.stop()
            if self.stopped_at is not None and now > self.stopped_at + GRACE:
                self._signal(signal.SIGKILL)
            return None
        with self.log:
            self.log.seek(0)
            outcome = judge(self.part, self.process.returncode, self.log.read().decode(errors="replace"))
        outcome.seconds = now - self.began
        outcome.cpu_seconds = children_cpu_seconds() - cpu_before
        if self.stopped_at is not None:
            outcome.passed, outcome.failed = 0, max(outcome.failed, 1)
            outcome.cause = f"not finished within {self.part.timeout:g} s"
        return outcome


def fits(part: Part, running: list[Running], processors: int, *, is_overloaded: bool = False) -> bool:
    """Background parts have the same budget once more: they take only what the others leave."""
    loads = [other.part.load for other in running if other.part.background == part.background]
    return not loads or (not is_overloaded and sum(loads) + part.load <= processors)


def run(parts: Iterable[Part], processors: int, finished: Callable[[Outcome], None]) -> None:
    """Starts each part, in order, as soon as it fits. An exception or a signal stops those that run, and waits for their clean-up."""
    waiting = list(parts)
    running: list[Running] = []
    queue = RunQueue()
    try:
        while waiting or running:
            for part in list(waiting):
                if part.unavailable:
                    waiting.remove(part)
                    finished(Outcome(part.name, skips=[part.unavailable]))
                elif fits(part, running, processors, is_overloaded=queue.is_long()):
                    waiting.remove(part)
                    queue.add_part()
                    try:
                        running.append(Running(part))
                    except OSError as error:
                        finished(Outcome(part.name, failed=1, cause=str(error)))
            time.sleep(0.05)
            queue.sample()

            foreground_runs = any(not one.part.background for one in running)
            for one in list(running):
                if outcome := one.poll(foreground_runs=foreground_runs):
                    running.remove(one)
                    finished(outcome)
    finally:
        for one in running:
            one.stop()
        while running := [one for one in running if one.poll() is None]:
            time.sleep(0.05)
