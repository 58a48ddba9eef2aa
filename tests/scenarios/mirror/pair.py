"""A directory of one cluster and its mirror in another, each seen through a mount."""

import json
import random

from harness import manifest
from harness.basics import wait_for
from harness.link import UNLIMITED
from harness.sites import Sites

MIB = 1 << 20


def noise(length):
    return random.randbytes(length)


def overwrite(path, offset, data):
    with open(path, "r+b") as file:
        file.seek(offset)
        file.write(data)


def tree(top):
    """What a mirror keeps. An inode's first path stands for its number."""
    found = manifest.describe(top)
    first_paths = {}
    for path, entry in found.items():
        entry["ino"] = first_paths.setdefault(entry["ino"], path)
        del entry["ctime"]
        for name in manifest.POLICY_XATTRS:
            entry["xattrs"].pop(name, None)
    return found


def start_sites(sandbox):
    sites = Sites(sandbox)
    sites.link.shape(0, UNLIMITED)
    sites.up()
    sites.source.mount()
    sites.target.mount()
    return sites


class Pair:
    def __init__(self, source, target, credential, name):
        self.source = source
        self.target = target
        self.credential = credential
        self.name = name
        self.path = f"/{name}"
        self.original = source.place("mount") / name
        self.copy = target.place("mount") / name
        self.arguments = [self.path, self.path, "--from", credential]
        self.original.mkdir(exist_ok=True)

    def reversed(self):
        credential = self.source.home / f"{self.name}.credential"
        self.target.dfs("access", "create", self.name, "--read-only", "--out", credential)
        return Pair(self.target, self.source, credential, self.name)

    def passes(self, *options, status=0):
        done = self.target.dfs("--json", "mirror", "run", *self.arguments, *options, check=False)
        assert done.returncode == status, done.stderr
        return [json.loads(line) for line in done.stdout.splitlines()]

    def mirror(self, *options):
        """Returns the first pass, and checks the last."""
        passes = self.passes(*options)
        expected = tree(self.original)
        manifest.compare(expected, tree(self.copy / ".snapshots" / passes[-1]["snapshot"]))
        manifest.compare(expected, tree(self.copy))
        return passes[0]

    def refused(self, text, *options):
        self.target.refused(1, text, "mirror", "run", *self.arguments, *options)

    def verify(self):
        done = self.target.dfs("--json", "mirror", "verify", *self.arguments, check=False)
        assert done.stdout, done.stderr
        report = json.loads(done.stdout)
        assert done.returncode == (0 if report["ok"] else 1)
        return report

    def promote(self, *options):
        return self.target.json("mirror", "promote", self.path, *options)

    def status(self):
        targets = self.target.json("mirror", "status")["targets"]
        return next((target for target in targets if target["path"] == self.path), {})

    def snapshots(self, site):
        return [snapshot["name"] for snapshot in site.json("snapshot", "ls", self.path)]

    def start(self, *options):
        command = [self.target.programs / "dfs", "mirror", "run", *self.arguments, "--every", "1s", *options]
        self.target.spawn(self.name, command)

    def start_slow_pass(self):
        """Returns in the middle of a pass that has at least 16 MiB to copy."""
        self.start("--bwlimit", "512KiB")
        wait_for("a checkpoint", lambda: self.status().get("copied_bytes", 0) >= MIB)

    def stop(self):
        self.target.stop(self.name)
