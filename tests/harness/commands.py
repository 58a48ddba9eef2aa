"""What a test can ask of any cluster through the `dfs` command."""

import json
import re

from .basics import poll, refused, run


class Commands:
    """A subclass has `programs`, the directory of the programs, and their `environment`."""

    def run(self, program, *arguments, programs=None, **more):
        more.setdefault("env", self.environment)
        return run(f"{programs or self.programs}/{program}", *arguments, **more)

    def dfs(self, *arguments, **more):
        return self.run("dfs", *arguments, **more)

    def succeeds(self, *arguments, **more):
        return self.dfs(*arguments, check=False, **more).returncode == 0

    def json(self, *arguments, **more):
        return json.loads(self.dfs("--json", *arguments, **more).stdout)

    def refused(self, status, text, *arguments, programs=None, **more):
        """dfs must exit with the status, and print one line of errors that contains the text."""
        more.setdefault("env", self.environment)
        return refused(status, re.escape(text), f"{programs or self.programs}/dfs", *arguments, **more)

    def status(self):
        return self.json("status")

    def wait_all_under_key(self, key):
        """Waits until the cluster has rewritten all data under this data key."""

        def keys_in_use():
            return [row["id"] for row in self.json("keys", "ls")["keys"] if row["bytes"]]

        assert poll(lambda: keys_in_use() == [key]), self.dfs("keys", "ls").stdout

    def wait_shown(self, pattern):
        """Waits until the text of `dfs status` matches."""

        def text():
            return self.dfs("--timeout", 2, "status", check=False).stdout

        assert poll(lambda: re.search(pattern, text())), f"the status does not show {pattern}:\n{text()}"

    def slices(self, path):
        return self.json("stat", "--chunks", path)[0]["slices"]

    def leader(self):
        return next(f"master-{master['id']}" for master in self.status()["masters"] if master["leader"])

    def fsck(self, seconds=0):
        """`dfs fsck --deep` passes, at once or within the time that is given to repairs in progress."""
        if not (seconds and poll(lambda: self.succeeds("fsck", "--deep"), seconds, interval=1)):
            self.dfs("fsck", "--deep")
