"""What the fault test needs from a program."""

import abc
import itertools
import os
import random
import signal
import subprocess
import traceback
from collections import defaultdict

from ..record import Recorder, promised


class CommandError(Exception):
    """A command reported a failure."""


class Program(abc.ABC):
    name: str
    # The commands that must be installed.
    needs = ()
    # Whether it runs only on the hard mount, instead of on all.
    needs_hard_mount = False
    # The failures of a step after which it goes on. The step's work may or may not take effect.
    errors = (OSError, CommandError)
    # Only a lost lock may fail a step on the hard mount.
    takes_locks = False
    # Whether each kill of a mount is aimed at it, beside the worker that the schedule selects.
    meets_every_kill = False
    # The mean time between steps, which limits the load.
    rest_seconds = 1

    def __init__(self, directory, record):
        self.directory = directory
        self.record = Recorder(record)
        self.writer = record.stem
        self.random = random.Random(self.writer)
        self.ids = (f"{self.writer}.{number}" for number in itertools.count())

    @abc.abstractmethod
    def prepare(self):
        """Fills the directory, once, before the faults."""

    @abc.abstractmethod
    def step(self):
        """Does some work, and records what was acknowledged and synced."""

    @abc.abstractmethod
    def check(self, events):
        """Compares the directory, on a new mount, with all workers' records. Yields each violation."""

    def in_child(self, work, errors):
        """Does some work in a process of its own. `errors`, or SIGBUS from a mapping, fail the step."""
        child = os.fork()
        if child == 0:
            try:
                work()
            except errors as error:
                print(error, flush=True)
                os._exit(1)
            except Exception:
                self.record.add("violation", traceback.format_exc())
            os._exit(0)

        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        assert status in (0, 1, -signal.SIGBUS), f"a step ended with status {status}"
        if status != 0:
            raise CommandError(f"a step ended with status {status}")

    def rest(self):
        return self.random.uniform(0, 2 * self.rest_seconds)

    def close(self):  # noqa: B027 (most programs have nothing to stop)
        """Ends the work, after the faults."""


def output_of(*command, **options):
    done = subprocess.run(command, input="", capture_output=True, text=True, errors="replace", **options)
    if done.returncode != 0:
        raise CommandError(f"{command} exited with {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout.strip()


def losses(events, found):
    for event in promised(events):
        if event.value not in found:
            yield f"lost: {event.value}, acknowledged to {event.writer} at {event.time:.3f}"


def double_winners(events):
    winners = defaultdict(list)
    for event in promised(events, "won"):
        winners[event.value].append(f"{event.writer} at {event.time:.3f}")
    if not winners:
        yield "nothing was won"

    for prize, names in winners.items():
        if len(names) > 1:
            yield f"double winner: {prize} went to {' and '.join(names)}"
