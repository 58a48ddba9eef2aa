"""Invalidating the kernel's cached names is prompt and disturbs nothing else: invalidation.py MOUNT-A MOUNT-B [TEST…]. Needs root."""

import os
import statistics
import subprocess
import sys
import time
import unittest
from pathlib import Path

FIRST, SECOND = Path(sys.argv.pop(1)).resolve(), Path(sys.argv.pop(1)).resolve()
# The longest time for which the kernel may cache a name.
ENTRY_TIMEOUT = 1.0


class Handoff(unittest.TestCase):
    ROUNDS = 20

    def rounds(self, directory, remover):
        """Creates files on the first mount and removes them on `remover`. Returns each round's seconds and the number of stale answers."""
        (FIRST / directory).mkdir()
        seconds, stale = [], 0
        for number in range(self.ROUNDS):
            here, there, content = FIRST / directory / str(number), remover / directory / str(number), b"%d" % number
            began = time.monotonic()
            # Lets the remover's kernel cache that the name does not exist.
            stale += there.exists()
            here.write_bytes(content)
            try:
                stale += there.read_bytes() != content
                there.unlink()
                stale += here.exists()
            except FileNotFoundError:
                stale += 1
            seconds.append(time.monotonic() - began)
        return seconds, stale

    def test_create_here_remove_there(self):
        one, stale_on_one = self.rounds("handoff-one", FIRST)
        two, stale = self.rounds("handoff-two", SECOND)
        print(f"{len(two)} rounds, {stale} stale: {sum(two):.2f} s, slowest {max(two):.2f} s; on one mount {sum(one):.2f} s", file=sys.stderr)
        self.assertEqual((stale_on_one, stale), (0, 0))
        # The median, because a busy host delays single rounds.
        self.assertLess(statistics.median(two), ENTRY_TIMEOUT, "most rounds wait for a cached name to expire")


class MountPoints(unittest.TestCase):
    def setUp(self):
        self.point, self.cwd = FIRST / "top/parent/point", FIRST / "top/parent/work/deep"
        self.point.mkdir(parents=True)
        self.cwd.mkdir(parents=True)
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", self.point], check=True, timeout=60)
        self.addCleanup(subprocess.run, ["umount", self.point], check=False, timeout=60)
        (self.point / "marker").touch()
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(self.cwd)

    def assert_undisturbed(self, when):
        # getcwd comes first: a lookup of the path could reconnect the directory.
        self.assertEqual(Path.cwd(), self.cwd, when)
        self.assertIn(f" {self.point} ", Path("/proc/self/mountinfo").read_text(), when)
        self.assertEqual(os.listdir(self.point), ["marker"], when)
        self.assertTrue(self.cwd.samefile("."), when)
        self.assertEqual(Path.cwd(), self.cwd, when)

    def test_a_tmpfs_and_a_working_directory_survive_changes_on_the_other_mount(self):
        def state(directory):
            return sorted(os.listdir(directory)), directory.stat().st_mode

        changes = {
            "create": lambda directory: (directory / "new").touch(),
            "rename": lambda directory: (directory / "new").rename(directory / "renamed"),
            "unlink": lambda directory: (directory / "renamed").unlink(),
            "chmod": lambda directory: directory.chmod(directory.stat().st_mode & 0o777 ^ 0o020),
        }
        for directory in [".", "top", "top/parent", "top/parent/work", "top/parent/work/deep"]:
            for name, change in changes.items():
                when = f"after {name} in {directory}"
                before = state(FIRST / directory)
                change(SECOND / directory)
                self.assert_undisturbed(when)
                self.assertNotEqual(state(FIRST / directory), before, when)
        (SECOND / "top/parent/point/covered").touch()
        self.assert_undisturbed("after create in the covered directory")
        time.sleep(1.5 * ENTRY_TIMEOUT)
        self.assert_undisturbed("after the cached names have expired")


if __name__ == "__main__":
    unittest.main(verbosity=2)
