"""A cluster that starts from a generated namespace, and what can be observed of its processes."""

import contextlib
import itertools
import mmap
import os
import shutil
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

from harness.basics import MIB, PROGRAMS, memory, run
from harness.loopback import Cluster, simulate_reboot

HOURS = 6 * 3600
MAP_LOCKED = 0x2000
PORTS = itertools.count(10_000)


def timed(work, *arguments, **more):
    began = time.monotonic()
    work(*arguments, **more)
    return time.monotonic() - began


def measure_program(command, environment):
    """Its seconds, and its peak resident MiB."""
    began = time.monotonic()
    process = subprocess.Popen([str(word) for word in command], env=environment, stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    assert process.returncode == 0, f"{command} exited with {process.returncode}"
    return time.monotonic() - began, usage.ru_maxrss / 1024


def link_or_copy(source, target):
    """Sealed chunks do not change, and a copy would fill their holes."""
    return os.link(source, target) if source.endswith(".chunk") else shutil.copy2(source, target)


class Site(Cluster):
    """One master and one chunk daemon. Several sites can share a sandbox."""

    def __init__(self, sandbox, name, engine):
        home = sandbox.work / name
        (home / "log").mkdir(parents=True)
        sandbox.log_directories.append(home / "log")
        place = SimpleNamespace(work=home, logs=home / "log", cleanup=sandbox.cleanup)
        # Backups are measured by themselves.
        super().__init__(place, 1, 1, {"replicas": 1, "state_engine": engine, "backup_every_s": 0})

        masters = ["master-1", "master-2", "master-3"]
        self.address = {name: f"127.0.0.1:{next(PORTS)}" for name in (*masters, "chunkd-1")}
        self.metrics_ports = {name: next(PORTS) for name in (*self.address, "mount")}
        self.environment["DFS_MASTERS"] = self.address["master-1"]
        self.configure("master-1")
        self.configure("chunkd-1", {"scrub_bandwidth": 0})
        self.top = self.place("mount")
        self.samples = []

    def generate(self, image, files, in_large):
        unfinished = image.with_suffix(".tmp")
        shutil.rmtree(unfinished, ignore_errors=True)
        unfinished.mkdir(parents=True)
        self.up()
        self.run("dfs-master", "backup", "--config", self.config("master-1"), unfinished / "empty")
        self.stop("chunkd-1", "master-1")
        self.wipe("master-1")

        shutil.copy(self.key, unfinished / "key")
        self.data("chunkd-1").rename(unfinished / "chunkd")
        paths = [unfinished / "empty", unfinished / "chunkd", unfinished]
        measure_program([PROGRAMS / "dfs-generate", *paths, files, in_large], self.environment)
        unfinished.rename(image)

    def restore(self, image):
        """Returns the figures of `dfs-master restore`."""
        shutil.copy(image / "key", self.key)
        shutil.copytree(image / "chunkd", self.data("chunkd-1"), copy_function=link_or_copy)
        self.samples = [line.split("\t") for line in (image / "samples").read_text().splitlines()]
        self.start("chunkd-1")

        (backup,) = (image / "backup").iterdir()
        command = [*self.command("master-1"), "restore", "--discard-newer", backup]
        return measure_program(command, self.environment)

    def serve(self):
        self.start("master-1")
        ready = ("--timeout", 1, "status", "--ready", 1)
        self.wait_for("the master serves", lambda: self.succeeds(*ready), HOURS)

    def remount(self):
        self.stop("mount")
        self.mount()

    def drop_page_cache(self):
        for path in filter(Path.is_file, self.data("master-1").rglob("*")):
            with path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    @contextlib.contextmanager
    def in_page_cache(self):
        """Locks the state store's files in memory. A virtual machine may reclaim its page cache early."""
        with contextlib.ExitStack() as mappings:
            for path in self.data("master-1").glob("state-*/**/*"):
                with contextlib.suppress(FileNotFoundError, IsADirectoryError), path.open("rb") as file:
                    if path.stat().st_size:
                        flags = mmap.MAP_SHARED | MAP_LOCKED
                        mappings.enter_context(mmap.mmap(file.fileno(), 0, flags, mmap.PROT_READ))
            yield

        # A child process would inherit this peak of the resident size.
        Path("/proc/self/clear_refs").write_text("5")

    def restart_cold(self):
        self.stop("mount", "master-1")
        self.drop_page_cache()
        self.serve()
        self.mount()

    def lose_power(self):
        """Unsynced writes survive this: it shows the time of a recovery, and not its safety."""
        self.kill("master-1")
        if (self.data("master-1") / "STATE").exists():
            simulate_reboot(self.data("master-1"))
        self.drop_page_cache()

    def disk_bytes(self):
        # Files may vanish meanwhile.
        return int(run("du", "-sB1", self.data("master-1"), check=False).stdout.split()[0])

    def received_bytes(self, name):
        with contextlib.suppress(FileNotFoundError):
            return sum(path.stat().st_size for path in self.data(name).glob("snapshots/*.partial.tmp"))
        return 0

    def take_peak(self, name="master-1"):
        """The highest resident MiB since the last call, or since the process started."""
        process = Path(f"/proc/{self.processes[name].pid}")
        peak = memory(process, "VmHWM")
        (process / "clear_refs").write_text("5")
        return peak / MIB
