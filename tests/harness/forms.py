"""A loopback cluster that remembers the files written to it, for tests of erasure coding and tiers."""

import contextlib
import hashlib
import os
import random
from pathlib import Path

from .basics import size
from .calls import sync
from .loopback import Cluster

SETTINGS = {
    "session_ttl_s": size(10, 4),
    "compact_after_s": 1,
    "trash_s": 0,
    "chunk_size": size("64MiB", "4MiB"),
}
# Every file begins with it.
PLAINTEXT = b"recognisable plaintext"


def digest(path):
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha1").digest()


class RecordingCluster(Cluster):
    def __init__(self, sandbox, masters, chunkds, settings):
        super().__init__(sandbox, masters, chunkds, SETTINGS | settings)
        self.digests = {}
        self.random = random.Random(1)
        self.top = self.place("writer")

    def write(self, directory, large, small=0):
        """Writes a file of each size in `large`, and `small` files of up to 64 KiB. Returns their sum."""
        (self.top / directory).mkdir(parents=True, exist_ok=True)
        sizes = [*large, *(self.random.randrange(len(PLAINTEXT), 64 << 10) for _ in range(small))]
        for number, length in enumerate(sizes):
            data = PLAINTEXT + os.urandom(length - len(PLAINTEXT))
            (self.top / directory / str(number)).write_bytes(data)
            self.expect(f"{directory}/{number}", data)

        for number in range(len(sizes)):
            sync(self.top / directory / str(number))
        return sum(sizes)

    def expect(self, name, data):
        self.digests[name] = hashlib.sha1(data).digest()

    def remove(self, directory):
        self.dfs("rm", "-r", f"/{directory}")
        self.digests = {
            name: value for name, value in self.digests.items() if not name.startswith(f"{directory}/")
        }

    @contextlib.contextmanager
    def reader(self):
        """A new mount: it has nothing cached, and reads through the chunk daemons."""
        yield self.mount("reader", settings={"local_reads": False})
        self.stop("reader")

    def compare(self, below=""):
        expected = {name: value for name, value in self.digests.items() if name.startswith(below)}
        with self.reader() as top:
            wrong = [name for name, value in expected.items() if digest(top / name) != value]
        assert expected, wrong
        assert not wrong, wrong

    def set(self, *arguments):
        self.dfs("--timeout", "120", "set", "--wait", *arguments, timeout=900)

    def forms(self, path):
        return {usage["form"] for usage in self.json("stat", path)[0]["forms"]}

    def chunk_files(self, name="chunkd-*"):
        """The space that each takes on its disk."""
        found = {}
        for path in Path(self.home, "data").glob(f"{name}/chunks/*/*"):
            with contextlib.suppress(FileNotFoundError):
                found[path] = path.stat().st_blocks * 512
        return found

    def used(self):
        return sum(self.chunk_files().values())

    def wait_used(self, at_most):
        self.wait_for(
            f"the disks hold at most {at_most:.0f} bytes", lambda: self.used() <= at_most, seconds=240
        )
