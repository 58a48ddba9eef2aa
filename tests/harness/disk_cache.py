"""A mount with a disk cache, which reads through the chunk daemons."""

from .basics import MIB, run
from .forms import digest


def served_bytes(cluster):
    """What the chunk daemons have sent to readers."""
    return sum(cluster.metric(name, "dfs_chunkd_read_bytes_total") for name in cluster.chunkds)


class CachedMount:
    def __init__(self, cluster, directory, name="cached"):
        self.cluster = cluster
        self.directory = directory
        self.name = name
        self.private = directory / "dfs-cache-v1-0"
        self.top = cluster.place(name)

    def mount(self, size=64 * MIB, options="", waits=True):
        """Replaces its earlier mount. `waits`: until the cache is open."""
        self.unmount()
        options = f"noatime,cache_dir={self.directory},cache_size={size},{options}"
        self.cluster.mount(self.name, options=options, settings={"local_reads": False})
        if waits:
            self.wait_up()
        return self

    def unmount(self):
        if self.name in self.cluster.processes:
            self.cluster.stop(self.name)

    def wait_up(self):
        self.cluster.wait_for("the cache is up", lambda: self.cluster.get(self.name)[0] and self.metric("up"))

    def metric(self, name):
        return self.cluster.metric(self.name, f"dfs_mount_disk_cache_{name}")

    def read(self, below=""):
        """Checks the files of a RecordingCluster. Returns how many bytes the chunk daemons sent for that."""
        expected = {name: value for name, value in self.cluster.digests.items() if name.startswith(below)}
        assert expected
        before = served_bytes(self.cluster)
        assert {name: digest(self.top / name) for name in expected} == expected
        return served_bytes(self.cluster) - before

    def warm(self, below=""):
        return self.cluster.json("cache", "warm", self.top / below)

    def refuses_warming(self, text, below=""):
        self.cluster.refused(1, text, "cache", "warm", self.top / below)

    def space(self):
        return int(run("du", "-sB1", self.directory, check=False).stdout.split()[0])

    def holds(self, data):
        return bool(run("grep", "-rlF", data.decode(), self.directory, check=False).stdout)
