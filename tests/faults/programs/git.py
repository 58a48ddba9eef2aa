"""Each mount commits in its own clone, and pushes to one branch of a shared repository.

A commit is acknowledged when its push succeeds. A git that is killed or times out can leave the branch's
lock file behind. It is never safe to remove, so the workers go on with the next branch.
"""

import os
import re

from harness import calls

from .program import CommandError, Program, double_winners, losses, output_of

SETTINGS = {
    # By default git does not sync loose objects, and a crash can damage a repository on any file system.
    "core.fsync": "all",
    "receive.autogc": "false",
    "maintenance.auto": "false",
    "user.name": "test",
    "user.email": "test@example.net",
}
LOST_RACE = re.compile(r"\[rejected\]|but expected|reference already exists|incorrect old value")
# If a step takes longer than the rest after it, the fastest worker wins every race. So one that has lost this
# many in a row goes on with the next branch.
LOST_RACES_MAX = 2


def git(directory, *arguments):
    environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
    return output_of("git", "-C", directory, *arguments, env=environment)


def clone(source, target):
    settings = [f"--config={key}={value}" for key, value in SETTINGS.items()]
    git("/", "clone", "--quiet", "--template=", "--shared", *settings, source, target)


class Git(Program):
    name = "git"
    needs = ("git",)
    rest_seconds = 5
    checkout = None
    branch = 0
    lost_races = 0

    @property
    def origin(self):
        return self.directory / "origin.git"

    def prepare(self):
        git(self.directory, "init", "--bare", "--template=", "--initial-branch=0", self.origin)
        for setting in SETTINGS.items():
            git(self.origin, "config", *setting)
        first = git(self.origin, "commit-tree", "-m", "first", git(self.origin, "mktree"))
        git(self.origin, "update-ref", "refs/heads/0", first)

    def step(self):
        # A failure can leave lock files in the clone too, so only a complete step keeps it.
        checkout = self.checkout
        self.checkout = None
        if not checkout:
            checkout = self.directory / next(self.ids)
            clone(self.origin, checkout)

        newest = ["--count=1", "--sort=-version:refname", "--format=%(refname:short) %(objectname)"]
        listed = git(self.origin, "for-each-ref", *newest)
        if not listed:
            raise CommandError("git could read no branch")
        branch, parent = listed.split()
        self.branch = max(self.branch, int(branch))
        if self.lost_races >= LOST_RACES_MAX:
            self.branch += 1

        git(checkout, "reset", "--hard", parent)
        (checkout / f"file-{self.random.randrange(8)}").write_bytes(self.random.randbytes(3000))
        git(checkout, "add", ".")
        git(checkout, "commit", "-m", next(self.ids))
        self.push(checkout, parent)
        self.checkout = checkout

    def push(self, checkout, parent):
        commit = git(checkout, "rev-parse", "HEAD")
        self.record.busy()
        try:
            git(checkout, "push", self.origin, f"{commit}:refs/heads/{self.branch}")
        except CommandError as error:
            if ".lock': File exists" in str(error):
                self.branch += 1
            elif LOST_RACE.search(str(error)):
                self.lost_races += 1
            else:
                raise
            return

        self.lost_races = 0
        self.record.acknowledged(commit)
        self.record.add("won", f"the place after {parent} on branch {self.branch}")
        # git does not sync the rename that updates the branch.
        calls.sync(self.origin / "refs/heads")
        self.record.synced()

    def check(self, events):
        yield from double_winners(events)
        yield from losses(events, set(git(self.origin, "rev-list", "--all").split()))
        git(self.origin, "fsck", "--full", "--strict", "--no-dangling")
