"""`dfs disk` adds, drains, removes and replaces the disks of a running chunk daemon."""

import contextlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.basics import MIB, run
from harness.calls import read_file, write_synced
from harness.loopback import Cluster
from harness.samples import Samples
from scenarios.compatibility.json_shapes import shape_of
from scenarios.compatibility.test_json import read_catalog

from .disks import kill_disk, mount_disk

DAEMON = "chunkd-1"


def memory_disk(directory, size="100m"):
    directory.mkdir(exist_ok=True)
    run("mount", "-t", "tmpfs", "-o", f"size={size}", "none", directory)
    return directory


class Machine:
    """The first chunk daemon of a cluster in which each daemon holds every chunk."""

    def __init__(self, sandbox, chunkds=1):
        self.cluster = Cluster(sandbox, chunkds=chunkds, settings={"replicas": chunkds, "chunk_size": "1MiB"})
        self.catalog = read_catalog()

    def up(self, *disks):
        self.cluster.configure(DAEMON, {"data": list(disks), "reserve": "1MiB"})
        return self.cluster.up()

    def disk(self, command, *arguments):
        """Runs `dfs disk`, and compares its output with the reference."""
        value = self.cluster.json("disk", command, *arguments)
        self.catalog.check(f"disk {command}", shape_of([value]))
        return value

    def add(self, disk, *options):
        self.disk("add", "--settings", self.cluster.config(DAEMON), disk, *options)
        self.wait_for_state(disk, "in use")

    def refuses_to_add(self, disk, cause):
        settings = self.cluster.config(DAEMON)
        before = settings.read_text()
        self.cluster.refused(1, cause, "--timeout", 10, "disk", "add", "--settings", settings, disk)
        assert settings.read_text() == before
        assert not (disk / "NEW-DISK").exists()

    def listed(self):
        return {disk["path"]: disk for disk in self.disk("ls") if disk["host"] == DAEMON}

    def wait_for_state(self, disk, state):
        self.cluster.wait_for(f"{disk} is {state}", lambda: self.listed().get(str(disk), {}).get("state") == state)

    def wait_healthy(self):
        self.cluster.wait_for("the cluster is healthy", lambda: self.cluster.succeeds("health"))


@contextlib.contextmanager
def writing(directory):
    """Writes and syncs files meanwhile, and then reads them back. Any error fails the test."""
    is_over = threading.Event()

    def write():
        files = {}
        while not is_over.wait(0.1):
            path = directory / str(len(files) % 200)
            files[path] = os.urandom(100_000)
            write_synced(path, files[path])
        return files

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            is_over.set()

    files = writer.result()
    assert files
    assert [path for path, data in files.items() if read_file(path) != data] == []


@pytest.mark.needs("mkfs.ext4")
def test_a_disk_is_added_a_dead_one_replaced_and_the_class_changed_under_a_writer(sandbox):
    machine = Machine(sandbox, chunkds=3)
    first, dead, added = (mount_disk(machine.cluster.data(name)) for name in ("first", "dead", "added"))
    cluster = machine.up(first, dead)
    pid = cluster.processes[DAEMON].pid
    samples = Samples(cluster).put(*"abcdef")
    assert list(dead.glob("chunks/*/*.chunk"))

    with writing(cluster.mount()):
        machine.add(added, "--class", "hdd")
        assert machine.listed()[str(added)]["class"] == "hdd"
        kill_disk(dead)
        cluster.dfs("fsck", "--deep", check=False)
        cluster.wait_for("it has failed", lambda: samples.put("g") and machine.listed()[str(dead)]["errors"])
        machine.wait_for_state(dead, "failed")
        cluster.refused(1, "it has failed", "disk", "drain", dead)

        cluster.wait_for("it is unmounted", lambda: run("umount", dead, check=False).returncode == 0)
        machine.add(memory_disk(dead, "400m"))
        machine.wait_healthy()

        for disk in (added, cluster.data("chunkd-2"), cluster.data("chunkd-3")):
            machine.disk("set", disk, "--class", "ssd")
        cluster.dfs("set", "-r", "--class", "ssd", "/")

    cluster.dfs("set", "--wait", "/")
    assert [row["class"] for row in cluster.json("du", "--by", "class", "/")] == ["ssd"]
    cluster.fsck(60)
    assert cluster.processes[DAEMON].pid == pid
    cluster.restart(DAEMON)
    assert [disk["state"] for disk in machine.listed().values()] == ["in use"] * 3
    cluster.kill("chunkd-2", "chunkd-3")
    samples.verify()


@pytest.mark.needs("mkfs.ext4")
def test_a_failed_disk_with_the_only_copy_is_reported_and_can_return(sandbox):
    machine = Machine(sandbox)
    dead = mount_disk(machine.cluster.data("dead"))
    cluster = machine.up(dead)
    samples = Samples(cluster).put("only")
    cluster.wait_for("it is sealed", lambda: " open" not in cluster.dfs("stat", "--chunks", "/only").stdout)
    machine.add(memory_disk(cluster.data("other"), "380m"))

    def has_failed():
        cluster.dfs("--timeout", 10, "put", "-", "/probe", input=os.urandom(4 * MIB), text=False, check=False)
        return machine.listed()[str(dead)]["state"] == "failed"

    kill_disk(dead)
    cluster.wait_for("the disk has failed", has_failed)
    cluster.wait_for("the data is unavailable", lambda: "unavailable chunks" in cluster.dfs("health", check=False).stdout)

    cluster.wait_for("it is unmounted", lambda: run("umount", dead, check=False).returncode == 0)
    machine.add(memory_disk(dead))
    cluster.wait_for("the data is lost", lambda: "lost chunks" in cluster.dfs("health", check=False).stdout)

    elsewhere = cluster.data("elsewhere")
    elsewhere.mkdir()
    run("mount", "-o", "loop", dead.with_suffix(".image"), elsewhere)
    machine.add(elsewhere)
    samples.verify()
    cluster.wait_for("nothing is lost", lambda: cluster.status()["lost_chunks"] == 0)


def test_the_only_copy_survives_the_drain_and_the_removal_of_its_disk(sandbox):
    machine = Machine(sandbox)
    old, new = (memory_disk(machine.cluster.data(name)) for name in ("old", "new"))
    cluster = machine.up(old)
    samples = Samples(cluster).put(*"abc")
    cluster.dfs("backup", "now")
    # The mount keeps its chunk open.
    place = cluster.mount()
    write_synced(place / "open", b"in an open chunk")
    cluster.refused(1, "no other disk", "disk", "drain", old)

    with writing(place):
        machine.add(new)
        cluster.refused(1, "it is not drained", "disk", "remove", "--force", old)
        assert machine.disk("drain", "--wait", 120, f"{DAEMON}:{old}/")["state"] == "drained"
        assert cluster.metric(DAEMON, f'dfs_chunkd_directory_draining{{dir="{old}"}}') == 1
        assert machine.disk("remove", old)["state"] == "removed"
        assert not [*old.glob("IDENTITY"), *old.glob("chunks/*/*"), *old.glob("backups/*")]
        run("umount", old)

    cluster.stop("mount")
    cluster.restart(DAEMON)
    assert list(machine.listed()) == [str(new)]
    assert os.listdir(old) == []
    samples.verify()
    assert cluster.dfs("cat", "/open").stdout == "in an open chunk"
    cluster.dfs("backup", "verify")
    cluster.fsck()

    machine.add(memory_disk(old))
    cluster.restart(DAEMON)
    machine.wait_for_state(old, "in use")


def test_a_drain_outlasts_a_restart_and_needs_space(sandbox):
    machine = Machine(sandbox)
    large, small = memory_disk(machine.cluster.data("large")), memory_disk(machine.cluster.data("small"), "8m")
    cluster = machine.up(large, small)
    cluster.dfs("put", "-", "/file", input=os.urandom(20 * MIB), text=False)
    cluster.refused(1, "other disks have", "disk", "drain", large)

    machine.disk("drain", small)
    cluster.kill(DAEMON)
    cluster.start(DAEMON)
    machine.wait_for_state(small, "drained")
    cluster.dfs("put", "-", "/more", input=os.urandom(20 * MIB), text=False)
    assert not list(small.glob("chunks/*/*"))

    machine.disk("undrain", small)
    machine.wait_for_state(small, "in use")
    cluster.fsck()


def test_disks_are_levelled(sandbox):
    machine = Machine(sandbox)
    full, empty = (memory_disk(machine.cluster.data(name)) for name in ("full", "empty"))
    cluster = machine.up(full)
    data = os.urandom(40 * MIB)
    cluster.dfs("put", "-", "/file", input=data, text=False)

    machine.add(empty)
    cluster.wait_for("they are level", lambda: all(disk["used_bytes"] > 15 * MIB for disk in machine.listed().values()))
    assert cluster.dfs("cat", "/file", text=False).stdout == data
    cluster.fsck()


def test_a_disk_that_was_not_mounted_returns_with_its_chunks_or_is_given_up(sandbox):
    machine = Machine(sandbox)
    names = ("first", "returning", "lost")
    first, returning, lost = disks = [memory_disk(machine.cluster.data(name)) for name in names]
    cluster = machine.up(*disks)
    samples = Samples(cluster)
    cluster.dfs("put", samples.create("file", os.urandom(20 * MIB)), "/file")
    assert all(list(disk.glob("chunks/*/*.chunk")) for disk in disks)

    cluster.stop(DAEMON)
    for disk in (returning, lost):
        memory_disk(disk)
    cluster.start(DAEMON)
    machine.wait_for_state(lost, "failed")
    cluster.wait_shown("damaged or missing replicas")
    cluster.refused(1, "not all its replicas have been replaced", "disk", "remove", lost)

    for disk in (returning, lost):
        run("umount", disk)
        machine.add(disk)
    samples.verify()
    machine.wait_healthy()

    cluster.stop(DAEMON)
    memory_disk(lost)
    cluster.start(DAEMON)
    machine.wait_for_state(lost, "failed")
    machine.disk("remove", "--force", lost)
    assert list(machine.listed()) == [str(first), str(returning)]

    # It has data that no other disk has.
    run("umount", lost)
    cluster.restart(DAEMON)
    machine.wait_for_state(lost, "drained")
    samples.verify()


def test_a_drain_does_not_end_while_a_chunk_file_is_left(sandbox):
    machine = Machine(sandbox)
    old, new = (memory_disk(machine.cluster.data(name)) for name in ("old", "new"))
    cluster = machine.up(old, new)
    stray = old / "chunks/ff/00000000000000ff.chunk"
    stray.write_text("unreadable")

    cluster.refused(1, f"does not use the file {stray}", "disk", "drain", "--wait", 10, old)
    cluster.wait_shown(f"the drain of {old} waits")
    cluster.refused(1, "it is not drained", "disk", "remove", old)

    stray.unlink()
    machine.wait_for_state(old, "drained")
    machine.disk("remove", old)

    # Without the other disk, it is not taken for the disk of a new daemon.
    cluster.stop(DAEMON)
    cluster.configure(DAEMON, {"data": [old]})
    assert "it was removed from a chunk daemon" in run(*cluster.command(DAEMON), check=False, timeout=60).stderr


def test_a_refused_directory_changes_nothing(sandbox):
    machine = Machine(sandbox, chunkds=2)
    own = memory_disk(machine.cluster.data(DAEMON))
    cluster = machine.up(own)
    (own / "inside").mkdir()
    machine.refuses_to_add(own / "inside", f"it is on the same file system as {own}")

    used = cluster.data("used")
    used.mkdir(0o755)
    machine.refuses_to_add(used / "missing", "No such file")
    (used / "file").touch()
    machine.refuses_to_add(used, "not empty")
    assert used.stat().st_mode & 0o777 == 0o755

    # Another name of a directory that is in use.
    (used / "link").symlink_to(own)
    machine.disk("add", "--settings", cluster.config(DAEMON), used / "link")
    assert "link" not in cluster.config(DAEMON).read_text()

    cluster.stop("chunkd-2")
    machine.refuses_to_add(cluster.data("chunkd-2"), f"it belongs to chunk daemon {cluster.node_id('chunkd-2')}")
    cluster.stop(DAEMON)
    cluster.data("late").mkdir()
    machine.refuses_to_add(cluster.data("late"), "no answer from the chunk daemon")
