"""Files in a cluster's root directory, with local copies to compare them with."""

import os

SAMPLE_BYTES = 300_000


def files_below(directory):
    """Fails if the directory is missing, where a glob would find nothing."""
    assert directory.is_dir(), f"{directory} is not a directory"
    return sorted(path for path in directory.rglob("*") if path.is_file())


class Samples:
    def __init__(self, cluster):
        self.cluster = cluster
        self.directory = cluster.home / "samples"
        self.directory.mkdir()

    def create(self, name, data=None):
        """Writes only the local copy, by default with random bytes, and returns its path."""
        path = self.directory / name
        path.write_bytes(os.urandom(SAMPLE_BYTES) if data is None else data)
        return path

    def put(self, *names):
        """Stores each file in a session, and so in a chunk, of its own."""
        for name in names:
            self.cluster.dfs("put", self.create(name), f"/{name}")
        return self

    def read(self, name):
        return (self.directory / name).read_bytes()

    def verify(self, *names, programs=None):
        """These files, or all, have the contents of their local copies."""
        names = names or os.listdir(self.directory)
        assert names, "there is no file to verify"

        for name in names:
            stored = self.cluster.dfs("cat", f"/{name}", text=False, programs=programs).stdout
            is_intact = stored == self.read(name)
            assert is_intact, f"/{name} has other contents ({len(stored)} bytes)"
