"""Cuts the power of a master's real storage under load.

    master's data: ext4 ── loop device ── disk.img on a carrier (ext4 ── loop device ── a file)

A cut freezes the carrier. That stops all writes to disk.img at one instant, and flushes nothing from the page
cache of the file system above it. The master runs on for a moment, so that an acknowledgement that does not
wait for the disk reaches the client. Then master and mount are killed, and disk.img is copied to the other
carrier. The master restarts on the copy with another boot id.

All masters share the disk and the mount dies with them: no other process can supply what the disk lost.
Not modelled: a disk that loses or reorders completed writes in its own volatile cache.
DFS_SEED repeats the random choices of a failed run, though not its timing.
"""

import fcntl
import glob
import itertools
import os
import random
import threading
import time

import pytest

from harness.basics import need, poll, run, size
from harness.calls import sync
from harness.loopback import Cluster, simulate_reboot

FIFREEZE = 0xC0045877
FITHAW = 0xC0045878
# The state engine of each master. The events below are those of the first.
GROUPS = ["sled", "fjall", *size(["fjall-sled-fjall"], [])]
WRITERS = 4
NAMES = 12
# After each cut the new mount waits until the session of the dead one has expired.
SETTINGS = {"replicas": 1, "chunk_size": "1MiB", "snapshot_every": 100, "session_ttl_s": 2}
# When the power goes: at a random moment, or right after the event. The short form has the first five.
MOMENTS = [
    "random",
    "checkpoint",
    "new log file",
    "log purge",
    "start",
    *["random", "checkpoint"] * 2,
    "random",
]


class Disk:
    """The master's file system, of which a cut leaves only what has reached the block device."""

    def __init__(self, work, place):
        self.place = place
        self.carriers = [f"{work}/carrier-{n}" for n in (0, 1)]
        self.data = f"{place}/master-1"

    def image(self, carrier=0):
        return f"{self.carriers[carrier]}/disk.img"

    def create(self):
        for carrier in self.carriers:
            self.format(f"{carrier}.img", "1700M", "-O", "^has_journal")
            self.mount(f"{carrier}.img", carrier)
        self.format(self.image(), "1536M", "-J", "size=4")
        self.mount(self.image(), self.place)

    @staticmethod
    def format(image, capacity, *options):
        run(
            "mkfs.ext4",
            "-q",
            "-F",
            "-b",
            "4096",
            "-N",
            "4096",
            "-E",
            "lazy_itable_init=0",
            *options,
            image,
            capacity,
        )

    @staticmethod
    def mount(image, place):
        os.makedirs(place, exist_ok=True)
        # The kernel releases a loop device that mount(8) set up when it is unmounted.
        run("mount", "-t", "ext4", "-o", "loop", image, place)

    def control(self, request):
        fd = os.open(self.carriers[0], os.O_RDONLY)
        try:
            fcntl.ioctl(fd, request, 0)
        finally:
            os.close(fd)

    def cut(self, kill):
        """Stops the disk, calls `kill`, and keeps a copy of the disk as it was when it stopped."""
        with open(f"{self.place}/unsynced", "w") as file:
            file.write("only in the page cache")
        try:
            self.control(FIFREEZE)
            time.sleep(0.03)
            kill()
            run("cp", "--sparse=always", self.image(), self.image(1))
        finally:
            self.control(FITHAW)

    def reboot(self):
        """Mounts the copy. Returns whether the cut lost the unsynced file."""
        run("umount", self.place)
        os.unlink(self.image())
        self.carriers.reverse()
        self.mount(self.image(), self.place)
        for data in glob.glob(f"{self.place}/master-*"):
            simulate_reboot(data)
        with open(f"{self.place}/unsynced", "a+") as file:
            lost = file.tell() == 0

        os.unlink(f"{self.place}/unsynced")
        return lost

    def listing(self, directory):
        return set(os.listdir(f"{self.data}/{directory}"))

    def saved_files(self):
        """The checkpoints, and the tables that take their place with fjall."""
        return self.listing("snapshots") | set(glob.glob(f"{self.data}/state-fjall-*/tables/*"))

    def log_files(self):
        return {name for name in self.listing("log") if name.endswith(".wal")}


class Writer:
    """Makes one atomic change at a time in its own directory, and syncs it.

    A state maps each name to a file's bytes, a symlink's target or None for a directory, and "." to the
    directory's xattr. After a cut the directory must be in the `acknowledged` state, or in the `attempted`
    one that follows it.
    """

    def __init__(self, top, seed):
        self.top = top
        self.random = random.Random(seed)
        self.acknowledged = self.attempted = {".": b""}
        self.changes = 0
        self.error = None
        self.thread = None
        self.xattr_weight = 0
        self.numbers = itertools.count()

    def create(self):
        os.mkdir(self.top)
        os.setxattr(self.top, "user.value", b"")
        sync(self.top)

    def start(self, xattr_weight):
        self.error = None
        self.xattr_weight = xattr_weight
        self.thread = threading.Thread(target=self.work, daemon=True)
        self.thread.start()

    def work(self):
        try:
            while True:
                self.attempted = dict(self.acknowledged)
                self.change(self.attempted)
                sync(self.top)
                self.acknowledged = self.attempted
                self.changes += 1
        except OSError as error:
            self.error = error

    def change(self, state):
        """Applies a random change to `state` first, then to the directory."""
        rng = self.random
        new = f"n{next(self.numbers)}"
        names = sorted(state.keys() - {"."})
        files = [name for name in names if isinstance(state[name], bytes)]
        kinds = ["write", "write", "rename", "add" if len(names) < NAMES else "remove"]
        kind = rng.choice(kinds + ["xattr"] * self.xattr_weight)
        if kind == "xattr":
            # Large entries fill log files quickly, and take many sectors.
            state["."] = rng.randbytes(rng.randrange(40_000, 65_000))
            os.setxattr(self.top, "user.value", state["."])
        elif kind == "remove":
            name = rng.choice(names)
            (os.rmdir if state.pop(name) is None else os.unlink)(f"{self.top}/{name}")
        elif kind == "add" or not files:
            state[new] = rng.choice([b"", b"", None, f"target of {new}"])
            if state[new] is None:
                os.mkdir(f"{self.top}/{new}")
            elif state[new]:
                os.symlink(state[new], f"{self.top}/{new}")
            else:
                os.mknod(f"{self.top}/{new}")
        elif kind == "rename":
            name = rng.choice(names)
            state[new] = state.pop(name)
            os.rename(f"{self.top}/{name}", f"{self.top}/{new}")
        else:
            # Within one page, so that the kernel sends one request.
            name = rng.choice(files)
            data = rng.randbytes(rng.randrange(1, 1000))
            offset = rng.randint(0, min(len(state[name]), 3000))
            state[name] = state[name][:offset] + data + state[name][offset + len(data) :]
            with open(f"{self.top}/{name}", "r+b", buffering=0) as file:
                assert os.pwrite(file.fileno(), data, offset) == len(data)
                os.fsync(file.fileno())

    def verify(self):
        found = {".": os.getxattr(self.top, "user.value")}
        for entry in os.scandir(self.top):
            if entry.is_symlink():
                found[entry.name] = os.readlink(entry)
            elif entry.is_dir():
                found[entry.name] = None
            else:
                with open(entry, "rb") as file:
                    found[entry.name] = file.read()

        if found not in (self.acknowledged, self.attempted):
            names = found.keys() | self.acknowledged.keys()
            wrong = sorted(name for name in names if found.get(name, 0) != self.acknowledged.get(name, 0))
            raise AssertionError(f"acknowledged changes are lost in {self.top}: {wrong} differ")
        self.acknowledged = self.attempted = found


def load_until(moment, disk, writers, rng):
    def changes():
        return sum(writer.changes for writer in writers)

    enough = changes() + rng.randrange(10, 300)
    logs = disk.log_files()
    checkpoints = disk.saved_files()
    reached = {
        "random": lambda: changes() >= enough,
        "checkpoint": lambda: disk.saved_files() != checkpoints,
        "new log file": lambda: disk.log_files() - logs,
        "log purge": lambda: logs - disk.log_files(),
    }[moment]
    for writer in writers:
        writer.start(xattr_weight=30 if moment in ("new log file", "log purge") else 2)

    deadline = time.monotonic() + 120
    while not reached():
        for writer in writers:
            assert writer.thread.is_alive(), f"a writer failed before the cut: {writer.error}"
        assert time.monotonic() < deadline, f"not within 120 s: {moment}"
        time.sleep(0.002)
    time.sleep(rng.choice([0, 0.002, 0.02]) * rng.random())


def cut_power(cluster, disk, writers):
    def kill():
        # Threads of the master that wait for the disk exit only after the thaw, but none of them acknowledges
        # anything more.
        for name in cluster.masters:
            cluster.processes[name].kill()
        if "mount" in cluster.processes:
            cluster.processes["mount"].kill()
            for writer in writers:
                writer.thread.join(30)
                assert not writer.thread.is_alive(), "a writer outlives its mount"
            cluster.kill("mount")

    disk.cut(kill)
    cluster.kill(*cluster.masters)
    return disk.reboot()


def recover(cluster, writers):
    cluster.start(*cluster.masters)
    cluster.wait_ready()
    cluster.mount("mount")
    for writer in writers:
        writer.verify()
    cluster.fsck()


@pytest.fixture
def disk(sandbox):
    if not os.path.exists("/dev/loop-control"):
        pytest.skip("needs loop devices")
    need("mkfs.ext4")

    disk = Disk(sandbox.work, f"{sandbox.work}/disk")
    disk.create()
    return disk


@pytest.mark.parametrize("group", GROUPS)
def test_acknowledged_changes_survive_power_cuts(sandbox, disk, group):
    engines = group.split("-")
    cuts = size(100 // len(engines), 5)
    seed = int(os.environ.get("DFS_SEED") or random.randrange(1 << 32))
    rng = random.Random(seed)

    cluster = Cluster(sandbox, len(engines), 1, SETTINGS)
    for name, engine in zip(cluster.masters, engines, strict=True):
        cluster.configure(name, {"data": f"{disk.place}/{name}", "state_engine": engine})
    cluster.up()
    top = cluster.mount("mount")
    writers = [Writer(f"{top}/{number}", rng.random()) for number in range(WRITERS)]
    for writer in writers:
        writer.create()
    lost = 0
    logs = set()
    moments = [MOMENTS[number % len(MOMENTS)] for number in range(cuts)]
    for number, (moment, following) in enumerate(zip(moments, [*moments[1:], None], strict=True), 1):
        try:
            if moment == "start":
                cluster.start(*cluster.masters)
                time.sleep(rng.uniform(0, 0.15))
            else:
                load_until(moment, disk, writers, rng)
            lost += cut_power(cluster, disk, writers)
            logs |= disk.log_files()
            if following != "start":
                recover(cluster, writers)
        except (AssertionError, OSError) as error:
            raise AssertionError(f"cut {number} ({moment}, seed {seed}): {error}") from error

    purged = len(logs - disk.log_files())
    if not purged:
        # The cut has undone the only removal. The next purge must repeat it.
        load_until("log purge", disk, writers, rng)
        purged = len(logs - disk.log_files())
        cut_power(cluster, disk, writers)
        recover(cluster, writers)

    changes = sum(writer.changes for writer in writers)
    print(f"{cuts} cuts, {changes} changes; {purged} log files purged; {lost} cuts lost an unsynced file")
    assert purged, "no checkpoint was written, or no log file purged"
    assert cluster.status()["snapshot"], "no checkpoint was written, or no log file purged"
    # The kernel may write it back by itself just before a cut.
    assert lost > cuts // 2, "the cuts do not lose the page cache"


def test_a_change_of_engine_survives_power_cuts(sandbox, disk):
    rng = random.Random(os.environ.get("DFS_SEED"))
    cluster = Cluster(sandbox, 1, 1, SETTINGS | {"data": disk.data}).up()
    writers = [Writer(f"{cluster.mount('mount')}/0", rng.random())]
    writers[0].create()

    engines = ["sled", "fjall"]
    for _ in range(size(20, 1)):
        load_until("checkpoint", disk, writers, rng)
        cluster.kill("mount", "master-1")
        writers[0].thread.join(30)

        # Each start finds the previous change at some stage, and reverses it.
        for _ in range(3):
            engines.reverse()
            cluster.configure("master-1", {"state_engine": engines[0]})
            before = disk.listing(".")
            cluster.start("master-1")
            poll(lambda before=before: disk.listing(".") != before, seconds=1, interval=0.001)
            time.sleep(rng.choice([0.01, 0.1, 0.5]) * rng.random())
            cut_power(cluster, disk, writers)
        recover(cluster, writers)
        assert ("STATE" in disk.listing(".")) == (engines[0] == "sled")
