"""The parts of the benchmark. Each prints its figures, and marks those that miss their bounds."""

import math
import os
import re
import shutil
import statistics
from dataclasses import dataclass, field
from pathlib import Path

from harness.basics import MIB, PROGRAMS
from harness.calls import sync
from harness.sandbox import Sandbox
from harness.settings import write_settings

from . import work
from .site import HOURS, Site, measure_program, timed

MEMORY_MIB = 2048


@dataclass
class Bench:
    sandbox: Sandbox
    images: Path
    engine: str
    rounds: int
    creates: int = 50_000
    lookups: int = 4000
    missed: list = field(default_factory=list)

    def say(self, name, value, unit, least=0, most=math.inf):
        holds = least <= value <= most
        if not holds:
            self.missed.append(name)
        verdict = "" if holds else f" MISSED: the bound is {least or most}"
        print(f"{name}: {value:,.{2 if value < 100 else 0}f} {unit}{verdict}", flush=True)

    def say_median(self, name, values, unit, **bounds):
        spread = f"({min(values):.2f} to {max(values):.2f})"
        self.say(name, statistics.median(values), f"{unit} {spread}", **bounds)

    def say_memory(self, site, when, name="master-1"):
        self.say(f"{site.home.name}, {when}, peak of {name}", site.take_peak(name), "MiB", most=MEMORY_MIB)

    def say_program(self, name, figures):
        seconds, memory = figures
        self.say(name, seconds, "s")
        self.say(f"{name}, peak of the command", memory, "MiB", most=MEMORY_MIB)

    def say_load(self, name, durations):
        ordered = sorted(durations)
        for label, share in (("median", 0.5), ("p99", 0.99), ("longest", 1)):
            duration = ordered[int(share * (len(ordered) - 1))]
            self.say(f"{name}, {label} of {len(ordered)} synced creates", duration * 1000, "ms")

    def start(self, name, files, in_large=0):
        print(f"# {name}: {files + in_large:,} files, {self.engine}", flush=True)
        site = Site(self.sandbox, name, self.engine)
        # Sites that run side by side must be different clusters.
        image = self.images / (f"{files}+{in_large}-{name}" if in_large else str(files))
        if not image.exists():
            self.say(f"{name}, generating", timed(site.generate, image, files, in_large), "s")

        self.say_program(f"{name}, restore", site.restore(image))
        self.say(f"{name}, first start", timed(site.serve), "s")
        self.say_memory(site, "first start")
        site.mount()
        return site

    @staticmethod
    def end(*sites):
        for site in sites:
            site.close()
            shutil.rmtree(site.home / "data")

    def compare(self, sites, name, unit, measure, **bounds):
        """Measures two sites in turns, so that the machine's drift affects both."""
        values = {site: [] for site in sites}
        for number in range(self.rounds):
            for site in reversed(sites) if number % 2 else sites:
                values[site].append(measure(site))

        for site in sites:
            self.say_median(f"{site.home.name}, {name}", values[site], unit)
        ratios = [second / first for first, second in zip(*values.values(), strict=True)]
        self.say_median(f"ratio, {name}", ratios, "times", **bounds)
        self.say_memory(sites[1], name)

    def look_up_cold(self, site):
        site.restart_cold()
        return work.look_up(site, self.lookups)

    def look_up_anew(self, site):
        site.remount()
        return work.look_up(site, self.lookups)

    def recover(self, site):
        work.create(site, self.creates // 5)
        site.lose_power()
        return timed(site.serve) + timed(work.fill, site.top / os.urandom(8).hex())

    def run_job(self, site, name, *command):
        with work.load(site, 0.05) as durations:
            self.say_program(f"{site.home.name}, {name}", measure_program(command, site.environment))
        self.say_load(f"{site.home.name}, {name}", durations)
        self.say_memory(site, name)

    def size(self, base_files, files):
        sites = [self.start("small", base_files), self.start("large", files)]
        self.compare(sites, "lookups with all caches empty", "/s", self.look_up_cold, least=0.6)
        self.compare(sites, "creates", "/s", lambda site: work.create(site, self.creates), least=0.8)
        self.compare(sites, "serving after a power loss", "s", self.recover, most=3)

        for site, bound in zip(sites, (math.inf, 250), strict=True):
            name = site.home.name
            count = site.json("df")["files"]
            self.say(f"{name}, disk", site.disk_bytes() / count, "bytes a file", most=bound)
            self.run_job(site, "fsck", PROGRAMS / "dfs", "fsck")

            backup = site.home / "backup"
            self.run_job(site, "backup", *site.command("master-1"), "backup", backup)
            self.say(f"{name}, backup file", backup.stat().st_size / count, "bytes a file")
            backup.unlink()

        self.compare(sites, "lookups by a new mount", "/s", self.look_up_anew, least=0.6)
        if sites[1].disk_bytes() < 0.75 * os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"):
            with sites[0].in_page_cache(), sites[1].in_page_cache():
                self.compare(sites, "the same, from the page cache", "/s", self.look_up_anew, least=0.6)
        else:
            print("# the store does not fit in the page cache")

        self.run_job(sites[1], "automatic backup", PROGRAMS / "dfs", "backup", "now")
        self.end(*sites)

    def rejoin(self, files):
        site = self.start("rejoin", files)
        for number in (2, 3):
            name = f"master-{number}"
            own = {"id": number, "listen": site.address[name], "data": site.data(name), "join": True}
            write_settings(site.config(name), site.settings | own | {"cluster_key_file": site.key})
            site.start(name)
            site.wait_logged(name, "serving")
            seconds = timed(site.dfs, "master", "add", site.address[name], timeout=HOURS)
            self.say(f"rejoin, adding {name}", seconds, "s")

        site.kill("master-3")
        site.wipe("master-3")
        (backup,) = (self.images / f"{files}/backup").iterdir()
        with work.load(site, 0) as durations:
            self.say("rejoin, with two cuts", timed(self.catch_up, site, backup.stat().st_size), "s")
        self.say_load("rejoin", durations)
        for name in ("master-1", "master-3"):
            self.say_memory(site, "transfer", name)

        # Only a master that has really rejoined can form a majority with the leader.
        site.kill("master-2")
        work.fill(site.top / "afterwards")
        self.end(site)

    def catch_up(self, site, length):
        """Kills the receiver after a quarter of the checkpoint, and after half."""
        name = "master-3"
        site.start(name)
        for cut in (length // 4, length // 2):
            site.wait_for("a part has arrived", lambda cut=cut: site.received_bytes(name) > cut, HOURS, 0.005)
            site.kill(name)
            self.say("rejoin, cut at", site.received_bytes(name) / MIB, "MiB")

            logged = len(site.log(name))
            site.start(name)
            resumed = site.wait_logged(name, r"receiving a checkpoint.*offset=(\d+)", logged)
            self.say("rejoin, resumed at", int(resumed[1]) / MIB, "MiB", least=cut / 2 / MIB)

        def has_caught_up():
            applied = site.status()["applied"]
            master = next(master for master in site.status()["masters"] if master["id"] == 3)
            is_installed = re.search("installed a checkpoint", site.log(name)[logged:])
            return is_installed and master["voter"] and master["matched"] >= applied

        site.wait_for("the master has caught up", has_caught_up, HOURS, 1)

    def directory(self, files, entries):
        """An equal site that keeps its directory stands for the time before the removal."""
        sites = [self.start(name, files, entries) for name in ("kept", "removed")]
        site = sites[1]
        large = site.top / "large"

        def count():
            assert sum(1 for _ in os.scandir(large)) == entries

        def remove():
            for entry in os.scandir(large):
                os.unlink(entry.path)
            sync(large)
            site.wait_for("all are freed", lambda: not site.json("gc", "--dry-run")["orphans"], HOURS, 2)

        self.say("listing", timed(count), "s")
        for name in ("master-1", "mount"):
            self.say_memory(site, "listing", name)
        self.run_job(site, "dfs ls", PROGRAMS / "dfs", "ls", "/large")

        # The trash or an alert's snapshot would keep the rows.
        site.dfs("set", "--trash", "off", "/large")
        for each in sites:
            each.configure("master-1", {"audit.mass_change_files": 0})
            each.restart_cold()
        self.say("removal", timed(remove), "s")
        for name in ("master-1", "mount"):
            self.say_memory(site, "removal", name)

        def miss(site):
            site.remount()
            return work.miss(site.top / "large", self.lookups)

        self.compare(sites, "lookups of missing names", "/s", miss)
        self.say("removing the empty directory", timed(large.rmdir), "s")
        self.compare(sites, "lookups by a new mount", "/s", self.look_up_anew)
        self.compare(sites, "lookups with all caches empty", "/s", self.look_up_cold)
        self.end(*sites)
