"""No user, mount or directory needs more than twice the round trips and log entries that root needs.

Root works on a soft mount, in a directory that it has made there. The others work on a mount with default
settings, in a directory that root has made on another. `pytest -s` shows the counts.
"""

import contextlib
import functools
import itertools
import os
import time
from collections import Counter
from dataclasses import dataclass, replace

import pytest

from harness.basics import run

from .secure_cluster import SecureCluster
from .waits import Collector
from .work import DIRECTORIES, FILES, OTHERS_FILES, OWN_FILES, describe, make_source

pytestmark = pytest.mark.needs("git", "rsync", "setfacl", "/usr/bin/python3")

USER = 1000
TEAM = 2000
NOBODY = 65534
# `cp -a` removes the default ACL that a copied directory inherits, which is durable on return for root too. Each of
# its two trees thus waits twice for each directory: for the earlier changes, and for this one.
ACL_REMOVALS = 2 * 2 * (DIRECTORIES + 1)
# Root needs next to no round trip in most steps, so a single step may exceed twice that by this many.
STEP_ALLOWANCE = FILES // 10
ROUND_TRIPS_PER_FILE = 1 / 3
# The round trips for the path to a tree whose directories another machine has leased, whatever its size.
FIRST_CONTACT = 40
# Operations share a log entry if they are close in time, and a few calls wait only if they meet a commit in flight.
# A change in the machine's load can thus spoil a comparison. A wait for each file spoils all of them.
ATTEMPTS = 4


@dataclass(frozen=True)
class Condition:
    # A shell command of root in the new directory.
    setup: str = f"chown {USER}:{USER} . && chmod 750 ."
    # Arguments of dfs, for the directory.
    policies: tuple[str, ...] = ()
    uid: int = USER
    groups: tuple[int, ...] = ()
    # Options of `dfs access create`. {} is the parent of the directory.
    identity: str = ""
    options: str = "rw"
    is_made_elsewhere: bool = True

    @property
    def owner(self):
        """Who the masters take the user for."""
        return NOBODY if self.uid == 0 and "--root-squash" in self.identity else self.uid


ROOT = Condition(setup="true", uid=0, options="soft", is_made_elsewhere=False)
CONDITIONS = {
    "home": Condition(),
    "supplementary_group": Condition(f"chgrp {TEAM} . && chmod 2770 .", groups=(TEAM,)),
    "named_user_acl": Condition(f"chmod 750 . && setfacl -m u:{USER}:rwx ."),
    "default_acl": Condition(f"chmod 2770 . && setfacl -m g:{TEAM}:rwx,d:g:{TEAM}:rwx,d:u:1001:rx .", groups=(TEAM,)),
    "sticky": Condition("chmod 1777 ."),
    "hard_mount": replace(ROOT, options="hard"),
    "confined_identity": Condition(identity="--path {}"),
    "user_identity": Condition(identity=f"--user {USER}:{USER}"),
    "root_squash_user": Condition(identity="--root-squash"),
    "root_squash_root": Condition("chmod 777 .", uid=0, identity="--root-squash"),
    "quota": Condition(policies=("quota set {} --bytes 10GiB --files 1000000", f"quota set {{}} --user {USER} --bytes 5GiB")),
    "versions": Condition(policies=("set --versions 10 {}",)),
    "snapshots": Condition(policies=("snapshot create {} before",)),
}


@dataclass
class Counts:
    """By step. The round trips of a step are by system call."""

    round_trips: dict[str, Counter]
    entries: dict[str, int]

    def row(self, step=None):
        """The round trips and log entries of a step, or of all."""
        steps = [step] if step else self.entries
        trips = sum(self.round_trips[step].total() - min(self.round_trips[step]["removexattr"], ACL_REMOVALS) for step in steps)
        return trips, sum(self.entries[step] for step in steps)


def shell(command, directory, source="", uid=0, groups=()):
    variables = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1", "SOURCE": str(source)}
    run("sh", "-ec", f"cd {directory}; {command}", env=variables, cwd="/", user=uid, group=uid, extra_groups=groups)


class Site:
    """A cluster, and the mount of its administrator. Each measurement gets a new mount and a new directory."""

    def __init__(self, sandbox):
        self.cluster = SecureCluster(sandbox).up()
        self.other = self.cluster.mount("other")
        self.names = (f"run-{number}" for number in itertools.count())
        self.baselines = {}

    @functools.cache  # noqa: B019
    def source(self, owner):
        return make_source(self.cluster.home / f"source-{owner}", owner)

    def log_entries(self):
        return int(self.cluster.metric("master-1", "dfs_master_raft_applied_entries_total"))

    @contextlib.contextmanager
    def traced_mount(self, name, condition):
        with contextlib.closing(Collector()) as collector:
            self.cluster.variables[name] = collector.variables
            mount = self.cluster.mount_with_identity(name, condition.identity.format(f"/{name}"), condition.options)
            try:
                yield mount, collector
                assert self.cluster.metric(name, "dfs_dropped_spans_total") == 0
            finally:
                self.cluster.stop(name)
        self.cluster.check_no_deferred_error(name)

    def prepare(self, directory, condition, work):
        directory.mkdir(parents=True)
        shell(condition.setup, directory)
        shell(work.elsewhere, directory, self.source(condition.owner), condition.owner, condition.groups)

    def measure(self, condition, work):
        name = next(self.names)
        (self.other / name).mkdir()
        self.cluster.dfs("sync", self.other)

        with self.traced_mount(name, condition) as (mount, collector):
            directory = mount / "work" if "--path" in condition.identity else mount / name / "work"
            maker = self.other if condition.is_made_elsewhere else mount
            self.prepare(maker / name / "work", condition, work)
            self.cluster.dfs("sync", maker)
            for policy in condition.policies:
                self.cluster.dfs(*policy.format(f"/{name}/work").split())

            periods = {}
            entries = {}
            for step, command in work.steps.items():
                before = self.log_entries()
                began = time.time_ns()
                shell(command, directory, self.source(condition.owner), condition.uid, condition.groups)
                periods[step] = (began, time.time_ns())
                self.cluster.dfs("sync", mount)
                entries[step] = self.log_entries() - before

            collector.catch_up(mount)
            self.check_tree(name, condition, work)
        return Counts({step: collector.round_trips(*period) for step, period in periods.items()}, entries)

    def check_tree(self, name, condition, work):
        """The other mount must show what the same work leaves on the local disk."""
        local = self.cluster.home / "local" / name
        self.prepare(local, condition, work)
        for command in work.steps.values():
            shell(command, local, self.source(condition.owner), condition.owner, condition.groups)

        expected = describe(local)
        assert len(expected) > 4 * FILES
        assert describe(self.other / name / "work") == expected

    def baseline(self, condition, work, *, anew=False):
        key = (condition, id(work))
        if anew or key not in self.baselines:
            self.baselines[key] = self.measure(condition, work)
        return self.baselines[key]


@pytest.fixture(scope="module")
def site(module_sandbox):
    return Site(module_sandbox)


def table(name, counts, root):
    lines = [f"{name}, {FILES} files", f"{'':20}{'round trips':>12}{'root':>6}{'log entries':>13}{'root':>6}  calls that waited"]
    for step in [*counts.entries, None]:
        (trips, entries), (root_trips, root_entries) = counts.row(step), root.row(step)
        calls = ", ".join(f"{call} {count}" for call, count in counts.round_trips.get(step, Counter()).most_common(5))
        lines.append(f"{step or 'total':20}{trips:12}{root_trips:6}{entries:13}{root_entries:6}  {calls}")
    return "\n".join(lines)


def steps_above(counts, limit):
    return [f"round trips of {step}" for step in counts.entries if counts.row(step)[0] > limit(step)]


def excesses(counts, root, step_max):
    """What is more than twice that of root, or more than `step_max` round trips."""
    found = steps_above(counts, lambda step: min(2 * root.row(step)[0] + STEP_ALLOWANCE, step_max))
    for what, count, root_count in zip(("round trips", "log entries"), counts.row(), root.row(), strict=True):
        assert count > 0, f"no {what} were counted"
        if count > 2 * root_count:
            found.append(f"{what} in total")
    return found


def compare(site, name, condition, baseline, work, step_max):
    for attempt in range(ATTEMPTS):
        root = site.baseline(baseline, work, anew=attempt > 0)
        counts = site.measure(condition, work)
        shown = table(name, counts, root)
        print(f"\n{shown}")

        found = excesses(counts, root, step_max)
        if not found:
            return
    pytest.fail(f"too many in {ATTEMPTS} attempts: {'; '.join(found)}\n{shown}", pytrace=False)


@pytest.mark.parametrize("name", CONDITIONS)
def test_own_files(site, name):
    # Twice as many as root would be no bound if root waited for each file.
    compare(site, name, CONDITIONS[name], ROOT, OWN_FILES, FILES * ROUND_TRIPS_PER_FILE)


@pytest.mark.parametrize("name", ["hard_mount", "home", "default_acl", "snapshots"])
def test_files_of_another_machine(site, name):
    baseline = replace(ROOT, is_made_elsewhere=True)
    condition = replace(CONDITIONS[name], is_made_elsewhere=True)
    compare(site, name, condition, baseline, OTHERS_FILES, FILES * ROUND_TRIPS_PER_FILE + FIRST_CONTACT)
