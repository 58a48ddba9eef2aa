"""All mounts submit jobs by a rename into new/, and race to claim them by a rename into taken/.

A submission or a claim is acknowledged when its rename returns.
"""

import os
import time
from collections import Counter

from harness import calls

from ..record import of_kind, promised
from .program import Program, double_winners, losses


def body_of(job):
    return f"{job}\n".encode() * 50


class JobQueue(Program):
    name = "queue"

    def prepare(self):
        for name in ("tmp", "new", "taken"):
            (self.directory / name).mkdir()

    def rest(self):
        """All workers wake at the same moment."""
        return self.rest_seconds - time.monotonic() % self.rest_seconds

    def step(self):
        self.record.busy()
        for job in sorted(os.listdir(self.directory / "new")):
            self.claim(job)

        job = next(self.ids)
        (self.directory / "tmp" / job).write_bytes(body_of(job))
        os.rename(self.directory / "tmp" / job, self.directory / "new" / job)
        self.record.acknowledged(job)

        if self.random.random() < 0.3:
            calls.sync(self.directory / "new")
            self.record.synced()

    def claim(self, job):
        self.record.add("claiming", job)
        try:
            os.rename(self.directory / "new" / job, self.directory / "taken" / job)
        except FileNotFoundError:
            self.record.add("refused", job)
            return

        self.record.add("won", job)
        if (self.directory / "taken" / job).read_bytes() != body_of(job):
            self.record.add("violation", f"damaged: {job}, as {self.writer} read it")

    def check(self, events):
        waiting = set(os.listdir(self.directory / "new"))
        taken = set(os.listdir(self.directory / "taken"))
        yield from double_winners(events)
        yield from losses(events, waiting | taken)
        yield from (f"duplicate: {job}" for job in waiting & taken)
        yield from (f"lost claim: {event}" for event in promised(events, "won") if event.value not in taken)

        # A claim that timed out or was killed may have taken the job. One that got ENOENT has not.
        claims = Counter(event.value for event in of_kind(events, "claiming"))
        claims.subtract(event.value for event in of_kind(events, "refused"))
        yield from (f"taken without a winner: {job}" for job in taken if not claims[job])

        for folder, jobs in (("new", waiting), ("taken", taken)):
            for job in jobs:
                if (self.directory / folder / job).read_bytes() != body_of(job):
                    yield f"damaged: {folder}/{job}"
