"""The test runner cannot pass without testing."""

import contextlib
import io
import os
import shutil
import subprocess
import tempfile
import time
import unittest
from fnmatch import fnmatchcase
from pathlib import Path
from unittest import mock

from testrunner import changes, checks, crates, loads, scenarios, scheduler, sources
from testrunner.__main__ import choose, known_parts, select
from testrunner.part import Counting, Outcome, Part, SetupError
from testrunner.paths import ROOT
from testrunner.report import Report

RESULT = "test result: ok. {} passed; {} failed; 0 ignored; 0 measured; {} filtered out"


def shell(script, **settings):
    return Part(script, ["sh", "-c", script], **settings)


def run(*parts, ci=False):
    """Whether the run passed, and the lines that it printed."""
    report = Report(verbose=False, skips_fail=ci)
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        scheduler.run(parts, 2, report.add)
        passed = report.close()
    return passed, printed.getvalue().splitlines()


class Verdicts(unittest.TestCase):
    def check(self, parts, passes, totals, ci=False):
        passed, lines = run(*parts, ci=ci)
        self.assertEqual((passed, lines[-1]), (passes, totals))
        return lines

    def test_one_failure_fails_the_run(self):
        self.check([shell("true"), shell("true", background=True)], True, "2 passed, 0 failed, 0 skipped")
        self.check([shell("true"), shell("false", background=True)], False, "1 passed, 1 failed, 0 skipped")

    def test_skips_are_named_and_fail_in_ci(self):
        skipping = [shell("echo SKIP: no disk; exit 77"), shell("echo SKIP: one step"), shell("true", unavailable="no tool")]
        lines = self.check(skipping, True, "1 passed, 0 failed, 3 skipped")
        self.assertEqual({line.split(": ")[-1] for line in lines if line.startswith("skipped: ")}, {"no disk", "one step", "no tool"})
        self.check(skipping, False, "1 passed, 0 failed, 3 skipped", ci=True)

    def test_a_run_in_which_nothing_ran_fails(self):
        self.check([], False, "0 passed, 0 failed, 0 skipped")
        self.check([shell("echo SKIP: no disk; exit 77")], False, "0 passed, 0 failed, 1 skipped")

    def test_a_skip_without_a_reason_fails(self):
        self.check([shell("exit 77")], False, "0 passed, 1 failed, 0 skipped")

    def test_a_part_that_cannot_start_fails(self):
        self.check([Part("gone", ["/nonexistent"])], False, "0 passed, 1 failed, 0 skipped")

    def test_a_part_that_is_stopped_fails_even_with_status_0(self):
        self.check([shell("trap 'exit 0' TERM; sleep 600 & wait", timeout=1)], False, "0 passed, 1 failed, 0 skipped")

    def test_the_time_limit_of_a_background_part_starts_after_the_other_parts(self):
        with tempfile.TemporaryDirectory() as folder:
            clock = mock.Mock(wraps=time)
            clock.monotonic = lambda: time.monotonic() + 3600 * Path(folder, "an-hour-later").exists()
            foreground = shell("touch an-hour-later; sleep 1; touch done", cwd=folder, timeout=7200)
            background = shell("until [ -e done ]; do sleep 0.1; done", cwd=folder, timeout=600, background=True)
            with mock.patch.object(scheduler, "time", clock):
                self.check([foreground, background], True, "2 passed, 0 failed, 0 skipped")

        self.check([shell("true"), shell("sleep 600", timeout=1, background=True)], False, "1 passed, 1 failed, 0 skipped")

    def test_the_cpu_time_of_a_daemon_counts(self):
        burn = "import time\nwhile time.process_time() < 0.5: pass"
        script = f"pid=$(python3 -c '{burn}' & echo $!); while [ -e /proc/$pid ]; do sleep 0.1; done"
        outcomes = []
        scheduler.run([shell(script, timeout=120)], 2, outcomes.append)
        self.assertGreater(outcomes[0].cpu_seconds, 0.45)

    def test_rust_tests_count_one_by_one(self):
        for script, passes, totals in [
            (f"echo '{RESULT.format(7, 0, 0)}'", True, "7 passed, 0 failed"),
            (f"echo '{RESULT.format(5, 2, 0)}'; exit 101", False, "5 passed, 2 failed"),
            (f"echo '{RESULT.format(7, 0, 0)}'; kill -ABRT $$", False, "7 passed, 1 failed"),
            (f"echo '{RESULT.format(1, 0, 6)}'", False, "1 passed, 1 failed"),
            ("true", False, "0 passed, 1 failed"),
        ]:
            with self.subTest(script):
                self.check([shell(script, counting=Counting.LIBTEST)], passes, f"{totals}, 0 skipped")

    def test_each_of_the_chosen_rust_tests_must_run(self):
        for ran, passes, totals in [(2, True, "2 passed, 0 failed"), (1, False, "1 passed, 1 failed")]:
            part = shell(f"echo '{RESULT.format(ran, 0, 6)}'", counting=Counting.LIBTEST, chosen_tests=2)
            self.check([part], passes, f"{totals}, 0 skipped")

    def test_pytest_tests_count_one_by_one(self):
        for script, passes, totals in [
            ("echo '== 7 passed in 61.20s (0:01:01) =='", True, "7 passed, 0 failed"),
            ("echo '== 2 failed, 5 passed in 1.20s =='; exit 1", False, "5 passed, 2 failed"),
            ("echo '== 7 passed, 1 error in 1.20s =='; exit 1", False, "7 passed, 1 failed"),
            ("echo '== 1 passed, 6 deselected in 1.20s =='", False, "1 passed, 1 failed"),
            ("true", False, "0 passed, 1 failed"),
        ]:
            with self.subTest(script):
                self.check([shell(script, counting=Counting.PYTEST)], passes, f"{totals}, 0 skipped")


class Isolation(unittest.TestCase):
    def setUp(self):
        if os.geteuid() != 0:
            print(f"\nSKIP: {self.id()}: needs root")
            self.skipTest("needs root")

    def test_a_mount_of_one_part_is_invisible_to_another(self):
        scripts = [
            "mount -t tmpfs none mnt && touch mnt/file ready && until [ -e seen ]; do sleep 0.1; done; umount mnt",
            "until [ -e ready ]; do sleep 0.1; done; found=$(ls mnt); touch seen; [ ! $found ]",
        ]
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "mnt").mkdir()
            self.assertTrue(*run(*(shell(script, cwd=folder, timeout=60) for script in scripts)))

    def test_a_part_can_have_its_own_network(self):
        outer = os.readlink("/proc/self/ns/net")
        self.assertTrue(*run(shell(f"readlink /proc/self/ns/net | grep -vxF '{outer}'", own_network=True)))


class Selection(unittest.TestCase):
    def test_every_fault_test_belongs_to_a_part(self):
        package = ROOT / "tests/faults"
        found = {path.relative_to(package).parts[0] for path in package.rglob("test_*.py")}
        self.assertEqual(found, {path for paths in scenarios.FAULT_SUITES.values() for path in paths})

    def test_names_select_parts_and_families(self):
        known = ["unit", "posix/a", "posix/b", "cluster/a"]
        self.assertEqual(select(known, []), known)
        self.assertEqual(select(known, ["posix", "unit"]), known[:3])
        self.assertEqual(select(known, ["cluster/a"]), ["cluster/a"])
        with self.assertRaises(LookupError):
            select(known, ["unit", "posix/c"])

    def test_the_tables_name_scenarios_that_exist(self):
        known = set(scenarios.names(full=True))
        self.assertLessEqual({*loads.RESERVED, *loads.FULL_LOADS, *scenarios.FULL_WORKERS, *scenarios.FULL_ONLY}, known)

        tables = [scenarios.CRATES, scenarios.EXTRA_PACKAGES, scenarios.FULL_TIMEOUTS, scenarios.NEED_S3_SERVER]
        named = set().union(*tables, scenarios.OWN_PYTHON_PACKAGES)
        self.assertEqual(named - known - set(map(scenarios.family, known)), set())
        for name in filter(scenarios.is_script, known):
            self.assertTrue(os.access(scenarios.FILES[name][0], os.X_OK), name)

    def test_every_scenario_module_belongs_to_a_part(self):
        in_parts = {path for paths in scenarios.FILES.values() for path in paths}
        self.assertEqual(set(ROOT.glob("tests/scenarios/**/test_*.py")) - in_parts, set())

    def test_the_gate_has_every_feature_and_no_earlier_release(self):
        gate = scenarios.names(full=False)
        self.assertEqual(set(map(scenarios.family, scenarios.FILES)) - set(map(scenarios.family, gate)), set())
        self.assertEqual(scenarios.releases("compatibility/rolling_upgrade"), scenarios.RELEASES.keys())
        self.assertNotIn("compatibility/rolling_upgrade", gate)

    def test_an_earlier_release_takes_no_other_tests_out_of_the_gate(self):
        for name in filter(scenarios.releases, scenarios.FILES):
            self.assertRegex(name, r"^compatibility/", "give that test its own module")

    def test_new_scripts_are_linted_and_released_ones_are_not(self):
        self.assertIn("tests/checks/runner.py", checks.linted("python"))
        self.assertLessEqual({"python/dfs/filesystem.py", "python/dfs/_native.pyi"}, set(checks.linted("python")))
        self.assertIn("tests/checks/units.sh", checks.linted("shell"))
        self.assertNotIn("scripts/quickstart", checks.linted("shell"))
        with tempfile.TemporaryDirectory() as folder:
            script = Path(folder, "script")
            for line, language in [("#!/bin/sh -e", "shell"), ("#!/usr/bin/env bash", "shell"), ("#!/usr/bin/python3", "python"), ("sh", None)]:
                script.write_text(f"{line}\n")
                self.assertEqual(checks.language(script), language)


class Timings(unittest.TestCase):
    def test_loads_and_order_follow_the_record(self):
        recorded = {"waits": loads.Timing(100, 1), "works": loads.Timing(10, 8), "mount/takeover": loads.Timing(50, 5)}
        with mock.patch.object(loads, "RECORDED", recorded):
            names = ["works", "waits", "new", "mount/takeover", "bytes/stress"]
            self.assertEqual([loads.load_of(name, full=False) for name in names], [0.8, 0.125, 0.5, 1, 2])
            names.sort(key=lambda name: loads.start_order(name, loads.load_of(name, full=False)))
            self.assertEqual(names, ["bytes/stress", "new", "waits", "mount/takeover", "works"])

    def test_an_overloaded_machine_runs_one_part_after_the_other(self):
        with tempfile.TemporaryDirectory() as folder, mock.patch.object(scheduler.RunQueue, "is_long", return_value=True):
            parts = [shell("mkdir alone && sleep 0.5 && rmdir alone", cwd=folder) for _ in range(3)]
            self.assertTrue(run(*parts)[0])

    def test_only_parts_that_pass_are_recorded(self):
        outcomes = [Outcome("passes", 4, 2, passed=1), Outcome("fails", 1, 1, failed=1), Outcome("build", 9, 9)]
        with tempfile.NamedTemporaryFile("w") as file:
            path = Path(file.name)
            path.write_text("fails 30 3\ngone 5 5\n")
            loads.record(outcomes, path, is_whole_gate=False)
            self.assertEqual(loads.read(path).keys(), {"passes", "fails", "gone"})
            loads.record(outcomes, path, is_whole_gate=True)
            self.assertEqual(loads.read(path), {"passes": loads.Timing(4, 2), "fails": loads.Timing(30, 3)})


class Sources(unittest.TestCase):
    def setUp(self):
        self.work = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.copy = self.work / "copy"

    def update_from(self, files):
        """From a new clone with old files. Returns the contents of the copy, and the names that cargo takes for changed."""
        clone = self.work / "clone"
        shutil.rmtree(clone, ignore_errors=True)
        subprocess.run(["git", "init", "-q", clone], check=True)
        for name, text in files.items():
            (clone / name).parent.mkdir(exist_ok=True)
            (clone / name).write_text(text)
            os.utime(clone / name, (1, 1))

        built = 1000
        for path in self.copy.rglob("*"):
            os.utime(path, (built, built))
        sources.update_copy(clone, self.copy)

        copied = {str(path.relative_to(self.copy)): path for path in self.copy.rglob("*") if path.is_file()}
        return {name: path.read_text() for name, path in copied.items()}, {name for name, path in copied.items() if path.stat().st_mtime > built}

    def test_only_other_contents_are_newer_than_the_last_build(self):
        self.update_from({"same": "1", "src/changed": "1"})
        files = {"same": "1", "src/changed": "2", "new": "3"}
        self.assertEqual(self.update_from(files), (files, {"src/changed", "new"}))

    def test_the_copy_has_no_removed_or_ignored_file(self):
        self.update_from({"gone": "", "directory/file": "", "file": ""})
        files = {".gitignore": "ignored", "directory": "", "file/inside": ""}
        self.assertEqual(self.update_from(files | {"ignored": ""})[0], files)


class Changes(unittest.TestCase):
    KNOWN = known_parts(full=False)
    FILES = changes.git("ls-files").stdout.splitlines()

    def affected(self, *paths):
        return set(changes.affected(list(paths), self.KNOWN))

    def test_a_page_of_the_manual_needs_its_check_and_the_scenarios_that_read_it(self):
        self.assertEqual(self.affected("README.md", "docs/CONCEPTS.md") - {"install/three_machines"}, {"check/docs"})
        self.assertIn("monitoring/jobs", self.affected("docs/operations/monitor.md"))

    def test_a_crate_needs_its_own_unit_tests_and_seeds_if_it_is_simulated(self):
        of_job = self.affected("master/src/chunks/gc/run.rs")
        self.assertLessEqual({"check/format", "check/clippy", "unit/master", changes.FEW_SEEDS, "cluster/space"}, of_job)
        self.assertFalse({"unit/client", "sim", "gateway/s3"} & of_job)
        self.assertNotIn(changes.FEW_SEEDS, self.affected("cli/src/main.rs"))

    def test_a_test_needs_itself_and_a_helper_its_users(self):
        self.assertEqual(self.affected("tests/scenarios/tier/test_copies.py"), {"check/docs", "check/ruff", "check/mypy", "tier/copies"})
        self.assertLessEqual({"journal/replay", "journal/safety"}, self.affected("tests/scenarios/journal/conftest.py"))
        self.assertIn("faults/outages", self.affected("tests/faults/outages/test_fencing.py"))
        self.assertIn("posix/promises", self.affected("tests/posix/promises.py"))

    def test_the_python_package_needs_its_scenarios_and_its_linters(self):
        self.assertLessEqual({"check/ruff", "check/mypy", "python/abstract", "python/forks"}, self.affected("python/dfs/_native.pyi"))
        self.assertLessEqual({"check/clippy", "python/abstract"}, self.affected("python/src/file.rs"))

    def test_every_rule_matches_a_file_and_names_parts_of_the_gate(self):
        names = {*self.KNOWN, *map(scenarios.family, self.KNOWN), changes.FEW_SEEDS}
        for pattern, parts in changes.RULES.items():
            self.assertTrue(any(fnmatchcase(name, pattern) for name in self.FILES), pattern)
            self.assertLessEqual(set(parts), names, pattern)

    def test_every_crate_of_the_product_has_a_scenario(self):
        for folder in crates.FOLDERS:
            if not folder.startswith("tests"):
                self.assertTrue(self.affected(f"{folder}/src/new.rs") & scenarios.FILES.keys(), folder)

    def test_a_change_has_committed_edited_removed_and_new_files(self):
        with tempfile.TemporaryDirectory() as folder, mock.patch.object(changes, "ROOT", Path(folder)):
            commit = "git add . && git -c user.name=test -c user.email=test@localhost commit -qm step"
            script = f"git init -qb main && echo 1 | tee same edited removed && {commit} && git switch -qc work"
            self.assertTrue(*run(shell(script, cwd=folder)))
            with self.assertRaisesRegex(SetupError, "nothing has changed since main"):
                choose(["changed"], None)

            script = f"touch committed && {commit} && echo 2 >edited && rm removed && touch 'a new one'"
            self.assertTrue(*run(shell(script, cwd=folder)))
            self.assertEqual(changes.paths("main"), ["a new one", "committed", "edited", "removed"])
            with self.assertRaisesRegex(SetupError, "cannot compare with --cached"):
                choose(["changed"], "--cached")


if __name__ == "__main__":
    unittest.main()
