"""The record, kept outside dfs, of what a program was told. Each life of a worker has one file."""

import json
import time
from dataclasses import dataclass


class Recorder:
    def __init__(self, path):
        self.path = path

    def add(self, kind, value=None):
        with open(self.path, "a") as file:
            file.write(json.dumps([time.monotonic(), kind, value]) + "\n")

    def busy(self, meanwhile=lambda: time.sleep(0.005)):
        """Marks the middle of some work. If a fault is aimed at this worker, repeats `meanwhile` until it has begun."""
        request = self.path.with_suffix(".hold")
        if request.exists():
            self.add("held")
        while request.exists():
            meanwhile()

    def acknowledged(self, value):
        self.add("acknowledged", value)

    def synced(self):
        """Everything that was acknowledged so far must also survive a kill of the mount."""
        self.add("synced")


@dataclass
class Event:
    time: float
    kind: str
    value: object
    writer: str
    # Its mount was killed before the next successful sync. Nothing else excuses a loss.
    may_be_lost: bool = False


def read(path, killed_at=None):
    # The last line may be incomplete.
    events = [Event(*json.loads(line), path.stem) for line in path.read_text().split("\n")[:-1]]
    if killed_at is None:
        return events

    for event in reversed(events):
        if event.kind == "synced":
            break
        event.may_be_lost = True
    return [event for event in events if event.kind != "error" or event.time < killed_at]


def of_kind(events, kind):
    return [event for event in events if event.kind == kind]


def promised(events, kind="acknowledged"):
    """The events whose work must exist."""
    return [event for event in of_kind(events, kind) if not event.may_be_lost]
