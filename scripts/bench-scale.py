"""The work and the figures of scripts/bench-scale."""

import ctypes
import json
import mmap
import os
import random
import re
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

ROOT, WORK, FILES = sys.argv[1], sys.argv[2], int(sys.argv[3])
HOME, MOUNT = f"{WORK}/home", f"{WORK}/mnt"
IN_DIRECTORY = 10_000
PROCESSES = 4
LOOKUPS = 20_000
ROUNDS = 3
SNAPSHOT_S = 1800
REBUILD_S = 3600
# Longer than a row stays in the memtable.
SETTLE_S = 7


def say(name, value, unit):
    print(name, f"{value:.3g}" if value < 100 else f"{value:.0f}", unit, flush=True)


def quickstart(*arguments):
    subprocess.run([f"{ROOT}/scripts/quickstart", "--home", HOME, *arguments], check=True, stdout=subprocess.DEVNULL)


def in_processes(work, shares):
    """Seconds that `work` takes for all shares, each in a process of its own."""
    begun, children = time.monotonic(), []
    for share in shares:
        child = os.fork()
        if child == 0:
            try:
                work(share)
                os._exit(0)
            except OSError as error:
                print(f"bench-scale: {error}", file=sys.stderr, flush=True)
                os._exit(1)
        children.append(child)
    if any([os.waitpid(child, 0)[1] for child in children]):
        sys.exit("bench-scale: a process failed")
    return time.monotonic() - begun


def path(directory):
    return f"{MOUNT}/{directory // 1000:03}/{directory:06}"


def make(directories):
    for directory in directories:
        os.makedirs(path(directory))
        for number in range(IN_DIRECTORY):
            os.mknod(f"{path(directory)}/file{number}")


def stat_of(pid):
    """What /proc/PID/stat says after the program's name, from its state on."""
    return open(f"/proc/{pid}/stat").read().rsplit(")", 1)[1].split()


def processor_time():
    """Seconds that the daemons and the first mount have taken."""
    ticks = 0
    for name in os.listdir(f"{HOME}/run"):
        if name.endswith(".pid"):
            user, system = stat_of(open(f"{HOME}/run/{name}").read().strip())[11:13]
            ticks += int(user) + int(system)
    return ticks / os.sysconf("SC_CLK_TCK")


def make_all(first, last):
    """Makes the files of these directories; answers how many a second, and the processor time for all, in seconds."""
    before = processor_time()
    seconds = in_processes(make, [range(first + share, last, PROCESSES) for share in range(PROCESSES)])
    return (last - first) * IN_DIRECTORY / seconds, processor_time() - before


def environment():
    """The environment in which a program finds the cluster and its credential."""
    settings = shlex.split(open(f"{HOME}/cluster.env").read())
    return {**os.environ, **dict(setting.split("=", 1) for setting in settings if "=" in setting)}


def state():
    """Entries of the log so far; of what the master has read of its state, how much was watched, and how much of that its cache had."""
    said = subprocess.run(["dfs", "status", "--json"], check=True, capture_output=True, env=environment()).stdout
    status = json.loads(said)
    return status["applied"], status["state_cache"]["watched"], status["state_cache"]["hits"]


def read_from_disk():
    """Bytes that the master has read and the page cache did not have."""
    return int(re.search(r"read_bytes: (\d+)", open(f"/proc/{master()}/io").read())[1])


def look_up(when, last):
    """Looks files up at random, by a mount that knows nothing, and says how fast that was and what it took."""
    remount()

    def work(seed):
        chance = random.Random(f"{when} {seed}")
        for _ in range(LOOKUPS // PROCESSES):
            os.stat(f"{path(chance.randrange(last))}/file{chance.randrange(IN_DIRECTORY)}")

    spent, before, read = processor_time(), state(), read_from_disk()
    seconds = in_processes(work, range(PROCESSES))
    cost = processor_time() - spent
    entries, watched, hits = (now - then for now, then in zip(state(), before))
    say(f"{when}: looked up, cold", LOOKUPS / seconds, "/s")
    say(f"{when}: processor time for each look-up, mount and daemons", cost / LOOKUPS * 1e6, "us")
    say(f"{when}: of what the master read for them its cache had", 100 * hits / max(watched, 1), "%")
    say(f"{when}: the log grew meanwhile by", entries, "entries")
    say(f"{when}: the master read from its disk for each look-up", (read_from_disk() - read) / LOOKUPS, "bytes")


@contextmanager
def store_in_page_cache() -> Iterator[bool]:
    """Locks sled's file in the page cache, which some virtual machines reclaim although memory is free. Yields whether it could."""
    (store,) = Path(f"{HOME}/data/master-1").glob("state-*/db")
    size = store.stat().st_size
    if size > os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE // 2:
        yield False
        return
    with store.open("r+b") as file, mmap.mmap(file.fileno(), size) as mapping:
        yield ctypes.CDLL(None).mlock(ctypes.byref(ctypes.c_char.from_buffer(mapping)), ctypes.c_size_t(size)) == 0


def look_up_in_rounds(when: str, last: int) -> None:
    for number in range(1, ROUNDS + 1):
        look_up(f"{when}, round {number}", last)
    with store_in_page_cache() as locked:
        if not locked:
            print(f"bench-scale: {when}: cannot lock the state store in memory; skipping those rounds", file=sys.stderr)
            return
        for number in range(1, ROUNDS + 1):
            look_up(f"{when}, store in the page cache, round {number}", last)


def remount():
    # Whoever walks over all mounts, an indexer or a backup, has a file open there for a moment.
    for _ in range(60):
        if subprocess.run(["umount", MOUNT]).returncode == 0:
            return quickstart(MOUNT)
        time.sleep(1)
    subprocess.run(["fuser", "-vm", MOUNT])
    sys.exit(f"{MOUNT} stays in use")


def master():
    return int(open(f"{HOME}/run/master-1.pid").read())


def runs(pid):
    try:
        # A zombie keeps its port until its other threads have ended.
        return stat_of(pid)[0] != "Z" or len(os.listdir(f"/proc/{pid}/task")) > 1
    except OSError:
        return False


def resident():
    status = open(f"/proc/{master()}/status").read()
    return int(re.search(r"VmRSS:\s+(\d+)", status)[1]) * 1024


def on_disk():
    found = subprocess.run(["du", "-sB1", f"{HOME}/data/master-1"], check=True, capture_output=True, text=True)
    return int(found.stdout.split()[0])


def snapshots():
    """When each snapshot was begun and written, by the wall clock, in the order in which they were made. Waits for one that is under way."""
    deadline = time.monotonic() + SNAPSHOT_S
    while re.findall("checkpoint (started|was written)", open(f"{HOME}/log/master-1.log").read())[-1:] == ["started"]:
        if time.monotonic() > deadline:
            sys.exit(f"bench-scale: a snapshot has not ended after {SNAPSHOT_S} s")
        time.sleep(1)
    spans = []
    for line in open(f"{HOME}/log/master-1.log"):
        found = re.match(r"(\S+)Z .*a checkpoint was written.*took_ms=(\d+)", line)
        if found:
            end = datetime.fromisoformat(found[1] + "+00:00").timestamp()
            spans.append((end - int(found[2]) / 1000, end))
    return spans


class Prober(threading.Thread):
    """Asks the master for a name that is not there, again and again, by a mount of its own, and notes how long that takes."""

    def __init__(self):
        super().__init__(daemon=True)
        self.place, self.found, self.ended = f"{WORK}/probe", [], False
        os.mkdir(self.place)
        self.mount = subprocess.Popen(["dfs-mount", "--foreground", "--log=warn", self.place], env=environment())
        while not os.path.ismount(self.place):
            if self.mount.poll() is not None:
                sys.exit("bench-scale: the second mount ended")
            time.sleep(0.01)
        self.start()

    def run(self):
        count = 0
        while not self.ended:
            count += 1
            at, begun = time.time(), time.monotonic()
            os.path.exists(f"{self.place}/none{count}")
            self.found.append((at, time.monotonic() - begun))
            time.sleep(0.005)

    def end(self):
        self.ended = True
        self.join()
        self.mount.send_signal(signal.SIGTERM)
        self.mount.wait(30)

    def report(self, spans):
        found_in = {True: [], False: []}
        for at, took in self.found:
            found_in[any(begin <= at + took and at <= end for begin, end in spans)].append(took)
        for name, found in (("while a snapshot is written", found_in[True]), ("else", found_in[False])):
            if found:
                found.sort()
                for part, at in (("median", len(found) // 2), ("p99", len(found) * 99 // 100), ("longest", -1)):
                    say(f"a question to the master {name}, {part}:", found[at] * 1000, "ms")


def lose_power():
    """Leaves the files of a killed master as a reboot does: its state store is of another boot, and nothing is in the page cache."""
    data = Path(f"{HOME}/data/master-1")
    note, count = re.subn(r'(?m)^boot = ".*"$', 'boot = "earlier"', (data / "STATE").read_text())
    if count != 1 or "clean = false" not in note:
        sys.exit(f"bench-scale: {data}/STATE is not that of a killed master")
    (data / "STATE").write_text(note)
    for name in filter(Path.is_file, data.rglob("*")):
        with name.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def start_master():
    """Starts the master and waits until it serves. A rebuild may take longer than quickstart waits."""
    deadline = time.monotonic() + REBUILD_S
    while True:
        try:
            return quickstart("--no-mount")
        except subprocess.CalledProcessError:
            if not runs(master()) or time.monotonic() > deadline:
                raise


def restart(how, number, meanwhile=None):
    """Seconds from the end of the master to the first answer."""
    pid, begun = master(), time.monotonic()
    os.kill(pid, number)
    while runs(pid):
        time.sleep(0.01)
    say(f"restart after {how}: to stop", time.monotonic() - begun, "s")
    if meanwhile:
        meanwhile()
    stopped = time.monotonic()
    start_master()
    os.stat(f"{path(0)}/file0")
    os.listdir(path(1))
    say(f"restart after {how}: to the first answers", time.monotonic() - stopped, "s")


quickstart(MOUNT)
memory, made, directories = {}, 0, FILES // IN_DIRECTORY
prober = Prober()
for mark in (directories // 10, directories // 2, directories):
    sample = min(max(directories // 50, PROCESSES), mark - made)
    make_all(made, mark - sample)
    (rate, cost), made = make_all(mark - sample, mark), mark
    files = mark * IN_DIRECTORY
    say(f"at {files} files: made", rate, "/s")
    say(f"at {files} files: processor time for each, mount and daemons", cost / (sample * IN_DIRECTORY) * 1e6, "us")
    look_up(f"at {files} files", mark)
    snapshots()
    time.sleep(SETTLE_S)
    look_up_in_rounds(f"at {files} files, idle", mark)
    memory[files] = resident()
    say(f"at {files} files: memory of the master", memory[files] / (1 << 20), "MiB")
    say(f"at {files} files: its disk", on_disk() / files, "bytes a file")
prober.end()
spans = snapshots()
prober.report(spans)
least, most = min(memory), max(memory)
say(f"memory of the master for each file beyond {least}", (memory[most] - memory[least]) / (most - least), "bytes")
if spans:
    say("the last snapshot takes", spans[-1][1] - spans[-1][0], "s")
restart("SIGTERM", signal.SIGTERM)
restart("SIGKILL", signal.SIGKILL)
restart("a power loss", signal.SIGKILL, lose_power)
if "restarted without a clean stop" not in open(f"{HOME}/log/master-1.log").read():
    sys.exit("bench-scale: the master did not rebuild its state store")
say("memory of the master after the rebuild", resident() / (1 << 20), "MiB")
say("its state store", sum(file.stat().st_size for file in Path(HOME).glob("data/master-1/state-*/db")) / (1 << 20), "MiB")
look_up_in_rounds(f"at {most} files, rebuilt", directories)
