"""A directory's data goes to the disks of its storage class, spills over, returns, and becomes cold."""

import contextlib
import errno
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from harness.basics import MIB, run
from harness.calls import read_file, write_synced
from harness.loopback import Cluster

from .test_disk_commands import memory_disk

QUICK = {"chunk_size": "1MiB", "compact_after_s": 1}


class Site(Cluster):
    """Each daemon has an `hdd`, and the first `fast` have an `ssd` of 32 MiB too."""

    def __init__(self, sandbox, chunkds=3, fast=3, settings=QUICK, racks=None):
        super().__init__(sandbox, chunkds=chunkds, settings=settings)
        self.disks = {"ssd": [], "hdd": []}
        for number, name in enumerate(self.chunkds):
            own = {"hdd": memory_disk(self.data(f"{name}-hdd"), "400m")}
            if number < fast:
                own["ssd"] = memory_disk(self.data(f"{name}-ssd"), "32m")
            self.configure(name, {"data": list(own.values()), "reserve": "1MiB"} | ({"rack": racks[number]} if racks else {}))
            for kind, disk in own.items():
                self.disks[kind].append(disk)

        self.up()
        self.wait_for("all disks are listed", lambda: len(self.json("disk", "ls")) == chunkds + fast)
        for kind, disks in self.disks.items():
            for disk in disks:
                self.dfs("disk", "set", disk, "--class", kind)
        self.top = self.mount()
        (self.top / "fast").mkdir()

    def write(self, path, mebibytes):
        data = os.urandom(mebibytes * MIB)
        write_synced(self.top / path, data)
        return data

    def found_on(self, path):
        """The classes of the disks that have a chunk file of this file."""
        names = {f"{piece['chunk']:016x}.chunk" for piece in self.slices(f"/{path}")}
        return {kind for kind, disks in self.disks.items() for disk in disks if names & {file.name for file in disk.glob("chunks/*/*")}}

    def wait_on(self, path, kind):
        self.wait_for(f"{path} is on {kind}", lambda: self.found_on(path) == {kind})

    def classes_of(self, path):
        return {row["class"]: row["bytes"] for row in self.json("du", "--by", "class", f"/{path}")}


def test_new_and_old_data_goes_to_its_class(sandbox):
    site = Site(sandbox, chunkds=4)
    site.refused(1, "there is no class nvme: the classes are hdd, ssd", "set", "--class", "nvme", "/fast")
    site.refused(1, "4 replicas need class ssd on 4 hosts", "set", "--class", "ssd", "--replicas", 4, "/fast")
    site.refused(1, "4 fragments need class ssd on 4 hosts", "set", "--class", "ssd", "--erasure", "2+2", "/fast")
    site.refused(2, "--cold-class needs --after", "set", "--cold-class", "hdd", "/fast")
    site.dfs("set", "-r", "--class", "hdd", "/")
    old = site.write("fast/old", 3)
    site.write("slow", 1)

    site.dfs("set", "--class", "SSD", "/fast")
    site.write("fast/new", 2)
    assert [site.found_on(path) for path in ("fast/old", "fast/new")] == [{"hdd"}, {"ssd"}]
    assert site.classes_of("fast") == {"hdd": 3 * MIB, "ssd": 2 * MIB}

    site.dfs("set", "-r", "--wait", "--class", "ssd", "/fast")
    assert (site.found_on("fast/old"), read_file(site.top / "fast/old")) == ({"ssd"}, old)
    assert site.json("stat", "/fast/old")[0]["class"] == "ssd"

    space = os.statvfs(site.top / "fast")
    assert space.f_blocks * space.f_frsize == 32 * MIB
    assert [(row["class"], row["hosts"]) for row in site.json("df")["classes"]] == [("hdd", 4), ("ssd", 3)]

    run("cp", "--reflink=auto", site.top / "slow", site.top / "fast/copy")
    site.wait_on("fast/copy", "ssd")
    site.fsck(60)


def test_a_full_class_spills_over_unless_it_is_strict_and_takes_the_data_back(sandbox):
    site = Site(sandbox)
    site.dfs("set", "--class", "ssd", "--cold-class", "hdd", "--after", "30d", "/fast")
    site.write("fast/first", 24)
    data = site.write("fast/second", 16)
    assert site.found_on("fast/second") >= {"hdd"}
    site.wait_for("the leader knows that", lambda: site.classes_of("fast/second").get("none", 0) > 8 * MIB)
    site.wait_shown("class ssd lacks space on enough hosts")

    site.dfs("mkdir", "/strict")
    site.dfs("set", "--class", "ssd", "--strict", "/strict")
    # The trash elsewhere frees nothing in the class.
    site.write("removed", 1)
    os.unlink(site.top / "removed")
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        site.write("strict/file", 16)
    assert "hdd" not in site.found_on("strict/file")

    # They stay in the trash.
    os.unlink(site.top / "strict/file")
    os.unlink(site.top / "fast/first")
    # It waits for that space, although the last write has just waited in vain.
    site.write("strict/later", 1)
    site.wait_on("fast/second", "ssd")
    assert read_file(site.top / "fast/second") == data
    assert "lacks space" not in site.dfs("status").stdout
    site.fsck(60)


def test_filling_a_strict_class_uses_no_other_disk_and_takes_no_daemon_out(sandbox):
    site = Site(sandbox, chunkds=4, fast=4, settings={})
    site.dfs("set", "--class", "ssd", "--strict", "/fast")

    def fill():
        for mebibytes in (80, 4, 1):
            with contextlib.suppress(OSError):
                for number in range(50):
                    site.write(f"fast/{mebibytes}-{number}", mebibytes)

    def node_states():
        return {node["state"] for node in site.json("node", "ls")}

    site.wait_for("the daemons have reported their classes", lambda: node_states() == {"up"})
    states = set()
    with ThreadPoolExecutor() as pool:
        filling = pool.submit(fill)
        while wait([filling], timeout=0.5).not_done:
            states |= node_states()
        filling.result()

    assert states == {"up"}
    assert site.classes_of("fast").keys() == {"ssd"}
    assert 20 * MIB < site.classes_of("fast")["ssd"] < 43 * MIB

    for disk in site.disks["ssd"]:
        site.dfs("disk", "set", disk, "--class", "none")
    site.wait_shown("a policy names class ssd, which no disk has")


def test_a_strict_write_waits_for_the_only_daemon_of_its_class_in_a_rack(sandbox):
    site = Site(sandbox, chunkds=4, racks="aabb")
    site.dfs("set", "--class", "ssd", "--strict", "/fast")
    site.kill("chunkd-3")
    site.wait_shown("suspect")

    with subprocess.Popen(["dd", "if=/dev/zero", f"of={site.top}/fast/file", "bs=1M", "count=1", "conv=fsync"]) as writer:
        # Longer than a client bears a lack of space.
        time.sleep(7)
        site.start("chunkd-3")
    assert (writer.returncode, read_file(site.top / "fast/file")) == (0, bytes(MIB))
    assert site.found_on("fast/file") == {"ssd"}


def test_a_strict_write_does_not_wait_for_a_daemon_that_would_not_help(sandbox):
    site = Site(sandbox)
    site.dfs("set", "--class", "ssd", "--strict", "/fast")
    for disk in site.disks["ssd"][:2]:
        run("dd", "if=/dev/zero", f"of={disk}/filler", "bs=1M", check=False)
    site.wait_for("two disks are full", lambda: [disk["free_bytes"] for disk in site.json("disk", "ls")].count(0) == 2)
    site.kill("chunkd-3")
    site.wait_shown("suspect")

    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        site.write("fast/file", 1)
    assert "(no nodes)" not in site.log("mount")


def test_data_becomes_cold_only_when_nothing_reads_it(sandbox):
    site = Site(sandbox)
    site.dfs("set", "--class", "ssd", "--cold-class", "hdd", "--after", "12s", "/fast")
    data = site.write("fast/read", 1)
    site.write("fast/unread", 1)
    cached = site.mount("cached", options="noatime,cache=kernel")

    def is_unread_cold():
        assert read_file(cached / "fast/read") == data
        time.sleep(0.5)
        return site.found_on("fast/unread") == {"hdd"}

    site.wait_for("the unread file is cold", is_unread_cold)
    assert site.found_on("fast/read") == {"ssd"}
    site.wait_on("fast/read", "hdd")


def test_a_replica_leaves_its_class_only_for_its_safety_and_returns(sandbox):
    site = Site(sandbox, chunkds=5, fast=4)
    site.dfs("set", "--class", "ssd", "/fast")
    data = site.write("fast/file", 6)

    site.dfs("node", "drain", "--wait", 120, "chunkd-1")
    assert site.found_on("fast/file") == {"ssd"}
    site.dfs("node", "drain", "--wait", 120, "chunkd-2")
    site.wait_for("it has no class", lambda: site.classes_of("fast") == {"none": 6 * MIB})
    site.wait_shown("class ssd lacks space on enough hosts")

    site.dfs("node", "undrain", "chunkd-1")
    site.wait_on("fast/file", "ssd")

    # The chunks on a disk that gets another class.
    site.dfs("node", "undrain", "chunkd-2")
    site.disks["hdd"].append(site.disks["ssd"].pop())
    site.dfs("disk", "set", site.disks["hdd"][-1], "--class", "hdd")
    site.wait_on("fast/file", "ssd")

    site.restart("chunkd-4")
    assert [disk["class"] for disk in site.json("disk", "ls") if disk["host"] == "chunkd-4"] == ["hdd", "hdd"]
    assert site.dfs("cat", "/fast/file", text=False).stdout == data
    site.fsck(60)


def test_data_leaves_a_class_that_keeps_it_on_too_few_hosts(sandbox):
    cluster = Cluster(sandbox, chunkds=4)
    for name, host in zip(cluster.chunkds, "aabc", strict=True):
        cluster.configure(name, {"host": host})
    cluster.start("master-1", *cluster.chunkds[:3])
    cluster.wait_ready(3)
    for name in cluster.chunkds[:3]:
        cluster.dfs("disk", "set", cluster.data(name), "--class", "ssd")
    cluster.dfs("set", "--class", "ssd", "/")
    cluster.dfs("put", "-", "/file", input="data")

    cluster.start("chunkd-4")
    cluster.wait_for("the new host has a replica", lambda: cluster.address["chunkd-4"] in cluster.slices("/file")[0]["replicas"])
