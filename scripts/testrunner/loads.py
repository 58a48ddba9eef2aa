"""How many processors each part keeps busy on average, and in which order the parts start.

Both follow from `timings.txt`, which `scripts/test --record` updates.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from .part import Outcome

FILE = Path(__file__).with_name("timings.txt")
HEADER = "# Part, seconds and CPU seconds in the gate, on two cores. Written by scripts/test --record.\n"

# Even a part that only waits needs a processor at once when its timers end.
LEAST_LOAD = 0.125
UNRECORDED_LOAD = 0.5
# At full size every scenario has more data.
LEAST_FULL_LOAD = 0.5
# These assert latencies, progress or counts that depend on timers, so they reserve more than they use.
RESERVED: dict[str, float] = {
    "bytes/stress": 2,
    "cluster/full_log_disk": 2,
    "cluster/set": 0.5,
    "compatibility/rolling_upgrade": 1,
    "defaults/read_cache": 1,
    "everyday/counts": 2,
    "exports/smb": 1,
    "faults/gateways": 1,
    "faults/outages": 0.5,
    "faults/programs": 0.5,
    "journal/replay": 2,
    "journal/safety": 2,
    "masters/slow_follower": 1,
    "mount/following": 2,
    "mount/takeover": 1,
    "replication/slow_disk": 1,
}
# These do far more at full size, or run only then.
FULL_LOADS: dict[str, float] = {
    "install/from_source": 2,
    "install/packages": 1,
    "install/wheel": 2,
    "kubernetes/cluster": 1,
    "mirror/site_loss": 1.5,
    "mount/memory": 2,
    "mount/old_kernel": 1.5,
}


@dataclass(frozen=True)
class Timing:
    seconds: float
    cpu_seconds: float


def read(file: Path) -> dict[str, Timing]:
    rows = (line.split() for line in file.read_text().splitlines() if not line.startswith("#"))
    return {name: Timing(float(seconds), float(cpu_seconds)) for name, seconds, cpu_seconds in rows}


RECORDED = read(FILE)


def record(outcomes: Iterable[Outcome], file: Path = FILE, *, is_whole_gate: bool) -> None:
    """Stores the timings of the parts that have passed. A whole gate also drops the parts that are gone."""
    ran = {outcome.name: outcome for outcome in outcomes}
    timings = {name: timing for name, timing in read(file).items() if name in ran or not is_whole_gate}
    for name, outcome in ran.items():
        if outcome.passed and not outcome.failed:
            timings[name] = Timing(outcome.seconds, outcome.cpu_seconds)

    lines = [f"{name} {timing.seconds:.0f} {timing.cpu_seconds:.0f}\n" for name, timing in sorted(timings.items())]
    file.write_text(HEADER + "".join(lines))


def load_of(name: str, *, full: bool) -> float:
    timing = RECORDED.get(name)
    used = timing.cpu_seconds / max(timing.seconds, 1) if timing else UNRECORDED_LOAD
    load = max(used, LEAST_LOAD, RESERVED.get(name, 0))
    return max(load, LEAST_FULL_LOAD, FULL_LOADS.get(name, 0)) if full else load


def start_order(name: str, load: float) -> tuple[float, float]:
    """A sort key. The longest come first, so that none runs alone at the end.

    A part that needs more than one processor comes before them, because it would never fit in between.
    """
    timing = RECORDED.get(name)
    return (-max(load, 1), -timing.seconds if timing else -float("inf"))
