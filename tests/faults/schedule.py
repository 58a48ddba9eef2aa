"""A seeded schedule of faults. Mounts, chunk daemons and masters each have a lane, and the lanes overlap."""

import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from harness import faults

# The faults for each of the cluster's lists of nodes.
LANES = {
    "mounts": [faults.cut, faults.pause, faults.kill],
    "chunkds": [faults.cut, faults.pause, faults.kill, faults.reboot],
    "masters": [faults.cut, faults.pause, faults.kill],
}
LONGEST_SECONDS = 120
# How long a fault waits for its worker, which another fault may block.
AIM_SECONDS = 10


@dataclass
class Fault:
    lane: str
    inject: Callable
    # Seconds without a fault in this lane before it.
    calm: float
    seconds: float
    # Indexes into the lane's nodes. Master 0 is whichever leads.
    victims: list[int]
    # Selects the worker of a mount in the middle of whose work the fault begins.
    aim: int


def plan(seed, lane, duration):
    """Shuffled rounds of all the lane's faults. Each kind occurs, even if that takes longer."""
    rng = random.Random(f"{seed} {lane}")
    longest = max(1, min(LONGEST_SECONDS, duration / 3))
    extra_calm = 0

    planned = []
    while True:
        for inject in rng.sample(LANES[lane], len(LANES[lane])):
            is_first_round = len(planned) < len(LANES[lane])
            calm = rng.uniform(3, 10) + extra_calm
            seconds = rng.uniform(1, longest) if rng.random() < 0.2 else longest ** rng.random()
            victims = rng.sample(range(3), rng.choices([1, 2, 3], [85, 10, 5])[0])
            if is_first_round and lane == "masters":
                victims = [0]

            elapsed = sum(fault.calm + fault.seconds for fault in planned)
            if elapsed + calm + seconds > duration and not is_first_round:
                return planned
            planned.append(Fault(lane, inject, calm, seconds, victims, aim=rng.randrange(1000)))
            extra_calm = seconds / 3


class Schedule:
    def __init__(self, cluster, seed, duration):
        self.cluster = cluster
        self.duration = duration
        self.lanes = [plan(seed, lane, duration) for lane in LANES]
        self.fired = []
        self.aborted = threading.Event()

    def run(self):
        end = time.monotonic() + self.duration
        with ThreadPoolExecutor(len(self.lanes)) as pool:
            try:
                for lane in as_completed([pool.submit(self._run_lane, lane) for lane in self.lanes]):
                    lane.result()
            finally:
                self.aborted.set()
        time.sleep(max(0, end - time.monotonic()))

    def _run_lane(self, lane):
        for fault in lane:
            if self.aborted.wait(fault.calm):
                return

            victims = self._victims(fault)
            name = " ".join([fault.inject.__name__, *(node.name for node in victims)])
            with ExitStack() as injected:
                with self._aim(fault, victims[0]):
                    for node in victims:
                        injected.enter_context(fault.inject(node))
                self._log(f"{name} for {fault.seconds:.1f} s")
                self.aborted.wait(fault.seconds)
            self._log(f"end of {name}")
            self.fired.append(fault)

    @contextmanager
    def _aim(self, fault, victim):
        with ExitStack() as holds:
            if fault.lane == "mounts":
                targets = [victim.workers[fault.aim % len(victim.workers)]]
                if fault.inject is faults.kill:
                    targets += [worker for worker in victim.workers if worker.program.meets_every_kill]
                for worker in dict.fromkeys(targets):
                    holds.enter_context(worker.held(AIM_SECONDS))
            yield

    def _victims(self, fault):
        nodes = getattr(self.cluster, fault.lane)
        first = nodes.index(self.cluster.leader()) if fault.lane == "masters" else 0
        return [nodes[(first + index) % len(nodes)] for index in fault.victims]

    def _log(self, text):
        """Gives the time both as the nodes' logs and as the records do."""
        with (self.cluster.logs / "faults.log").open("a") as log:
            print(time.strftime("%T", time.gmtime()), f"{time.monotonic():.3f}", text, file=log)
