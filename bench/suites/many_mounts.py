"""The metadata operations of 1, 4 and 16 mounts, in their own directories and in one.

One process on each mount creates empty files, checks them and removes them. Each phase ends with an fsync of the mount's root.
All programs share the machine's cores, so the last rows divide the operations by the leader's CPU time instead.
That is what one core of a leader serves.
"""

import os
from functools import partial
from pathlib import Path

from harness.calls import sync

from .. import table
from ..processes import in_processes, seconds_of
from ..systems.dfs import Local
from ..turn import Suite, Turn

MOUNTS = (1, 4, 16)
PLACES = ("own", "shared")
PHASES = ("create", "stat", "remove")
LEADER = "per_leader_second"


def work(phase: str, root: Path, paths: list[Path]) -> None:
    for path in paths:
        if phase == "create":
            os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644))
        elif phase == "stat":
            path.stat()
        else:
            path.unlink()
    sync(root)


def leader_seconds(turn: Turn) -> float:
    """The CPU time of dfs's leader so far. 0 for another system."""
    if not isinstance(turn.system, Local):
        return 0

    leader = next(master["id"] for master in turn.system.json("status")["masters"] if master["leader"])
    fields = Path(f"/proc/{turn.system.pid(f'master-{leader}')}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure_group(turn: Turn, place: str, roots: list[Path]) -> None:
    group = f"{place}.{len(roots)}"
    count = turn.options.amount(16000, 4000, 64) // (len(roots) * (4 if place == "shared" else 1))
    home = turn.make_home(group)

    def directory(root: Path, owner: int) -> Path:
        return root / home / (str(owner) if place == "own" else "all")

    in_processes([partial(directory(root, rank).mkdir, exist_ok=True) for rank, root in enumerate(roots)], turn.user)
    for phase in PHASES:
        # As with mdtest -N 1, a mount checks the files of another.
        owners = [(rank + (phase == "stat")) % len(roots) for rank in range(len(roots))]
        paths = [[directory(root, owner) / f"{owner}.{n}" for n in range(count)] for root, owner in zip(roots, owners, strict=True)]
        jobs = [partial(work, phase, root, own) for root, own in zip(roots, paths, strict=True)]

        before = leader_seconds(turn)
        seconds = seconds_of(partial(in_processes, jobs, turn.user))
        busy = leader_seconds(turn) - before
        turn.record(f"{group}.{phase}", count * len(roots) / seconds, "ops/s")
        if busy and len(roots) == MOUNTS[-1]:
            turn.record(f"{group}.{phase}.{LEADER}", count * len(roots) / busy, "ops/s")


def measure(turn: Turn) -> None:
    roots = [turn.system.mount(f"client-{number}").path for number in range(MOUNTS[-1])]
    for place in PLACES:
        for mounts in MOUNTS:
            if any(turn.options.wants(f"{place}.{mounts}.{phase}") for phase in PHASES):
                with turn.attempt(f"{place}.{mounts}.{PHASES[-1]}"):
                    measure_group(turn, place, roots[:mounts])


SUITE = Suite(
    measure,
    table.by_system,
    packages={"cc": "gcc"},
    rows=tuple(f"{place}.{mounts}.{phase}" for place in PLACES for mounts in MOUNTS for phase in PHASES),
    rounds=1,
    needs_new_cluster=True,
)
