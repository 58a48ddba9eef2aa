"""What the tests of `put` and `get` with rsync's flags share: both directions, and descriptions of trees."""

import array
import fcntl
import itertools
import json
import os
import stat
import subprocess

from harness import manifest
from harness.basics import run

# Immutable, append-only and noatime.
STORED_FLAGS = 0xB0
TIMES = itertools.count(1_600_000_000_123_456_789, 3_000_000_001)


class Transfer:
    """One direction. `source` and `target` are directories, one local and one in a mount."""

    def __init__(self, cluster, command, local, mounted):
        self.cluster = cluster
        self.command = command
        self.local = local
        self.mounted = mounted
        self.source, self.target = (local, mounted) if command == "put" else (mounted, local)

    def typed(self, word):
        """The cluster's path for one in the mount."""
        return str(word).removeprefix(str(self.mounted.parent))

    def words(self, flags, sources=("",), target=""):
        paths = [*(f"{self.source}/{source}" for source in sources), f"{self.target}/{target}"]
        return [self.command, *flags, *map(self.typed, paths)]

    def attempt(self, *flags, sources=("",), target="", **more):
        return self.cluster.dfs("--json", *self.words(flags, sources, target), check=False, **more)

    def __call__(self, *flags, **more):
        """It must succeed without a warning. Returns the totals."""
        done = self.attempt(*flags, **more)
        assert (done.returncode, done.stderr) == (0, ""), done.stderr
        return json.loads(done.stdout)

    def preview(self, *flags, **more):
        """The actions and paths of a dry run, which must change nothing."""
        before = describe(self.target, "ctime", "ino")
        lines = map(json.loads, self.attempt("--dry-run", *flags, **more).stdout.splitlines())
        assert describe(self.target, "ctime", "ino") == before
        top = self.typed(self.target)
        return sorted((line["action"], os.path.relpath(line["path"], top)) for line in lines)

    def start(self, *flags, **operands):
        words = [self.cluster.programs / "dfs", *self.words(flags, **operands)]
        return subprocess.Popen(words, env=self.cluster.environment, stderr=subprocess.PIPE, text=True)

    def assert_equal(self):
        manifest.compare(describe(self.source), describe(self.target))


def write(top, *names, data=None):
    """Creates files and their directories. No two files get the same time."""
    for name in names:
        path = top / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.fsencode(name) if data is None else data)
        os.utime(path, ns=(next(TIMES), next(TIMES)))


def names_in(top):
    return sorted(str(path.relative_to(top)) for path in top.rglob("*"))


def describe(top, *further):
    """All that --archive keeps but the access times. A hard link shows as the first name of its inode."""
    tree = {}
    first_names = {}
    for name in [".", *names_in(top)]:
        found = manifest.attributes(top / name)
        entry = {key: found.get(key) for key in ("mode", "uid", "gid", "rdev", "mtime", "target", *further)}
        entry["xattrs"] = manifest.xattrs(top / name, policy=False)
        entry["same_as"] = first_names.setdefault(found["ino"], name)
        if found["mode"][0] in "-d":
            entry["flags"] = flags_of(top / name)
        if found["mode"][0] == "-":
            entry["data"] = manifest.digest((top / name).read_bytes())
        tree[name] = entry
    return tree


def flags_of(path):
    flags = array.array("l", [0])
    fd = os.open(path, os.O_RDONLY)
    try:
        fcntl.ioctl(fd, manifest.FS_IOC_GETFLAGS, flags)
    finally:
        os.close(fd)
    return flags[0] & STORED_FLAGS


def mode_of(path):
    return stat.S_IMODE(path.lstat().st_mode)


def give_to_user(*paths):
    run("chown", "-R", "1000:1000", *paths)
