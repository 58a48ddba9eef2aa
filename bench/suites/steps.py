"""Command lines that are timed one after the other, and the users and directories that they are timed for."""

import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

from ..processes import ORDINARY, ROOT, TEAM, seconds_of
from ..shell import Shell
from ..systems.system import Mount
from ..turn import Turn

USERS = {"root": ROOT, "home": ORDINARY, "team": ORDINARY}
# Each is a machine's name, and the options of its mount.
MOUNTS = {"root": ("soft", "soft"), "home": ("first",), "team": ("first",), "other": ("second",)}


@dataclass(frozen=True)
class Step:
    name: str
    command: str
    # Fails if the result is wrong.
    check: str
    # Earlier steps that must have run.
    needs: tuple[str, ...] = ()
    # It removes or changes what earlier steps have made.
    is_destructive: bool = False


def with_needs(steps: Sequence[Step], wanted: set[str]) -> list[Step]:
    chosen: list[Step] = []
    for step in reversed(steps):
        if step.name in wanted or any(step.name in later.needs for later in chosen):
            chosen.insert(0, step)
    return chosen


def run_steps(turn: Turn, shell: Shell, steps: Sequence[Step], row: str, *, synced: Mount | None) -> None:
    """`row` is the format of a row's name. Each step ends with an fsync of the root of `synced`.

    A check warms caches, so it waits until the result is about to be destroyed.
    """
    unchecked: list[Step] = []

    def check() -> None:
        for step in unchecked:
            with turn.attempt(row.format(step.name)):
                shell(step.check)
        unchecked.clear()

    for step in steps:
        if step.is_destructive:
            check()

        name = row.format(step.name)
        command = f"{step.command}\nsync {shlex.quote(str(synced.path))}" if synced else step.command
        with turn.attempt(name):
            seconds = seconds_of(partial(shell, command))
            unchecked.append(step)
            if turn.options.wants(name):
                turn.record(name, seconds, "s")
    check()


def make_directory(turn: Turn, condition: str, name: str, own: Mount) -> Path:
    """Root makes its own directory on its own mount, and those of users on another machine."""
    if condition == "root":
        Shell(ROOT, own.path)(f"mkdir {name}")
        return own.path / name

    commands = {
        "home": f"install -d -o {ORDINARY.id} -g {ORDINARY.id} {name}",
        "team": f"install -d -g {TEAM} -m 2770 {name}; setfacl -m g:{TEAM}:rwx,d:g:{TEAM}:rwx {name}",
    }
    Shell(ROOT, turn.system.mount("admin").path)(commands[condition])
    return own.path / name


def mount_of(turn: Turn, condition: str) -> Mount:
    name, *options = MOUNTS[condition]
    return warmed(turn.system.mount(name, *options))


@cache
def warmed(mount: Mount) -> Mount:
    """A mount that has never written or synced behaves unlike one in use, and has no connections yet."""
    name = f"warm-up-{mount.path.name}"
    Shell(ROOT, mount.path)(f"mkdir {name}; cd {name}; for number in $(seq 20); do echo x >$number; done; sync .")
    return mount
