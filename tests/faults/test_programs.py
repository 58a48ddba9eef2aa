"""Real programs on three mounts, under a seeded schedule of faults, lose nothing that was acknowledged.

DFS_FAULT_SEED selects the schedule (1), and DFS_FAULT_SECONDS its length (3600; 90 in the gate).
"""

import itertools
import os
import pickle
import time
from contextlib import ExitStack

from harness.basics import need, wait_for
from harness.faults import dormant

from .programs import PROGRAMS, LockFile, Sqlite, SqliteWal
from .record import of_kind
from .schedule import LANES, Schedule
from .worker import Worker

SEED = int(os.environ.get("DFS_FAULT_SEED", 1))
IS_SHORT = os.environ.get("DFS_TEST_SIZE") == "short"
SECONDS = int(os.environ.get("DFS_FAULT_SECONDS", 90 if IS_SHORT else 3600))
# Faults of different lanes can follow each other without a break, so this is several times the longest.
STALL_SECONDS = 600
PHASE_SECONDS = 600


def run_phase(program, mount, phase, events=()):
    worker = Worker(program, mount)
    worker.name += f"-{phase}"
    worker.start(phase)
    worker.finish(PHASE_SECONDS, pickle.dumps(events))
    mount.workers.remove(worker)
    return worker.events()


def wait_for_progress(workers):
    since = time.monotonic()
    for worker in workers:
        worker.wait_for_progress(since)


def take_locks_away(workers):
    """Cuts a mount off while its workers hold their locks, until the others have committed.

    A short schedule cannot be relied on for this, because each election postpones the end of a session.
    """
    mount = workers[SEED % len(workers)].mount
    victims = [worker for worker in workers if worker.mount is mount]
    with ExitStack() as holds:
        for victim in victims:
            assert holds.enter_context(victim.held(PHASE_SECONDS)), f"{victim.name} never took its lock"
        with dormant(mount):
            wait_for_progress([worker for worker in workers if worker not in victims])
    wait_for_progress(victims)


def all_have_progressed(workers, since):
    progressed = {
        worker.program
        for worker in workers
        if any(event.time > since for event in of_kind(worker.events(), "acknowledged"))
    }
    return progressed == set(PROGRAMS)


def run_faults(cluster, workers, began):
    """Adds the next seeds' schedules until each program has worked under faults. Returns the faults.

    Elections can postpone the end of a killed mount's session for the whole of a short schedule.
    """
    fired = []
    for seed in itertools.count(SEED):
        schedule = Schedule(cluster, seed, SECONDS)
        schedule.run()
        fired += schedule.fired
        if all_have_progressed(workers, began) or time.monotonic() - began > STALL_SECONDS:
            return fired


def report_faults(fired):
    for lane, kinds in LANES.items():
        for inject in kinds:
            lengths = [one.seconds for one in fired if (one.lane, one.inject) == (lane, inject)]
            assert lengths, f"{inject.__name__} of {lane} never fired"
            print(f"{inject.__name__} {lane}: {len(lengths)}, of {min(lengths):.0f} to {max(lengths):.0f} s")


def judge(program, workers, mount, began, ended):
    """Prints a program's figures, and returns its violations."""
    events = [event for worker in workers for event in worker.events()]
    checked = run_phase(program, mount, "check", events)
    violations = [event.value for event in of_kind(checked + events, "violation")]
    for worker in workers:
        if worker.mount.is_hard and not program.takes_locks:
            violations += [f"error on a hard mount: {event}" for event in of_kind(worker.events(), "error")]

    acknowledged = of_kind(events, "acknowledged")
    times = sorted(event.time for event in acknowledged if began < event.time < ended)
    stall = max(later - earlier for earlier, later in itertools.pairwise([began, *times, ended]))
    if not times or stall > STALL_SECONDS:
        violations.append(f"no progress for {stall:.0f} s")

    print(
        f"{program.name}: {len(acknowledged)} acknowledged,",
        f"{sum(event.may_be_lost for event in acknowledged)} of them unsynced at a kill;",
        f"{len(of_kind(events, 'error'))} errors; longest stall {stall:.0f} s; {len(violations)} violations",
    )
    for violation in list(dict.fromkeys(violations))[:10]:
        print(f"    {violation}")
    return violations


def test_programs_lose_nothing(cluster):
    need("unshare", "pgrep", *(command for program in PROGRAMS for command in program.needs))
    print(f"DFS_FAULT_SEED={SEED} DFS_FAULT_SECONDS={SECONDS}, logs in {cluster.logs}")
    cluster.start(masters=3)
    assert cluster.status()["authentication"] == "required"
    mounts = [cluster.mount("hard"), cluster.mount("soft"), cluster.mount("soft")]

    workers = []
    for program in PROGRAMS:
        run_phase(program, mounts[0], "prepare")
        suitable = [mount for mount in mounts if mount.is_hard or not program.needs_hard_mount]
        workers += [Worker(program, mount) for mount in suitable]
    for worker in workers:
        worker.start()
    wait_for_progress(workers)
    take_locks_away([worker for worker in workers if worker.program in (Sqlite, SqliteWal, LockFile)])

    began = time.monotonic()
    fired = run_faults(cluster, workers, began)
    ended = time.monotonic()
    report_faults(fired)

    cluster.wait_ready()
    wait_for_progress(workers)
    for worker in workers:
        worker.finish()
    for mount in mounts:
        print(f"mount {mount.name} exited with {mount.stop()}")

    # A new mount has no cache, and sees only what the cluster has stored.
    fresh = cluster.mount("hard")
    violations = []
    for program in PROGRAMS:
        own = [worker for worker in workers if worker.program is program]
        violations += judge(program, own, fresh, began, ended)
    (cluster.logs / "violations.log").write_text("\n".join(violations))
    assert len(violations) == 0

    wait_for("the replicas are repaired", lambda: not cluster.status()["under_replicated"], PHASE_SECONDS)
    cluster.dfs("fsck", "--deep")
