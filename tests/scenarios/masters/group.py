"""Three masters without chunk daemons, and what may happen to their directories."""

import json

from harness.basics import PROGRAMS, run
from harness.local import frozen
from harness.loopback import Cluster

ROLLBACK = "data directory is older"


class Group(Cluster):
    """`up` starts the masters of `release`. Everything else uses the current programs by default."""

    def __init__(self, sandbox, settings=None, *, release=PROGRAMS):
        super().__init__(sandbox, masters=3, chunkds=0, settings=settings)
        self.release = release

    def up(self):
        self.start(*self.masters, programs=self.release)
        self.settle()
        return self

    def members(self):
        """The leader's list. It is empty during an election."""
        done = self.dfs("--timeout", 2, "--json", "master", "ls", check=False)
        return json.loads(done.stdout) if done.returncode == 0 else []

    def leader(self):
        leaders = self.wait_for("a master leads", lambda: [row for row in self.members() if row["leader"]])
        return f"master-{leaders[0]['id']}"

    def others(self, *names):
        return [name for name in self.masters if name not in names]

    def follower(self):
        return self.others(self.leader())[0]

    def is_joining(self, name):
        return (self.data(name) / "JOINING").exists()

    def has_joined(self, name):
        return (self.data(name) / "IDENTITY").exists() and not self.is_joining(name)

    def logs_match(self):
        return len({row["matched"] for row in self.members()}) == 1

    def settle(self):
        self.wait_for("every master votes", lambda: all(map(self.has_joined, self.masters)))
        self.wait_for("every master has the leader's log", self.logs_match)

    def copy_directory(self, name):
        with frozen(self.processes[name].pid):
            run("cp", "-a", self.data(name), self.data(f"{name}.copy"))

    def roll_back(self, name):
        """Replaces a stopped master's directory with its copy."""
        assert ROLLBACK not in self.log(name)
        self.wipe(name)
        self.data(f"{name}.copy").rename(self.data(name))

    def wait_recovered_from_rollback(self, name):
        noticed = self.wait_logged(name, f"ERROR.*{ROLLBACK}")
        self.wait_logged(name, "votes from now on", noticed.end())

    def assert_no_rollback_is_reported(self):
        assert [name for name in self.masters if ROLLBACK in self.log(name)] == []


def check_wipe_beside_former_leader(group):
    """Two masters acknowledge /x, and one loses its disk. Nothing is served until the other is back."""
    former_leader = group.leader()
    group.kill(former_leader)
    group.dfs("mkdir", "/x")
    witness = group.leader()
    (wiped,) = group.others(former_leader, witness)
    group.kill(witness, wiped)
    group.wipe(wiped)

    log_lengths = {name: len(group.log(name)) for name in (former_leader, wiped)}
    group.start(former_leader, programs=group.release)
    group.start(wiped)
    for name, length in log_lengths.items():
        group.wait_logged(name, "serving", length)
    assert not group.succeeds("--timeout", 4, "ls", "/")
    assert group.is_joining(wiped)

    group.start(witness, programs=group.release)
    group.settle()
    group.kill(witness)
    group.dfs("stat", "/x")

    group.start(witness, programs=group.release)
    group.settle()
