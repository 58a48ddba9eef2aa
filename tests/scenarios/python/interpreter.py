"""A child interpreter that runs one function of children.py, and takes turns with the test."""

import os
import select
import subprocess
import sys
import tempfile

from harness.actor import PATIENCE


class Interpreter:
    def __init__(self, modules, function, *arguments, python=sys.executable, env=os.environ, **options):
        self.errors = tempfile.TemporaryFile()  # noqa: SIM115
        self.process = subprocess.Popen(
            [python, "-B", "-s", modules / "children.py", function, *map(str, arguments)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self.errors,
            bufsize=0,
            env=env,
            **options,
        )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with self.errors, self.process:
            self.process.kill()

    def complaints(self):
        return os.pread(self.errors.fileno(), 1 << 16, 0).decode(errors="replace")

    def expect(self, word, seconds=PATIENCE):
        has_spoken = select.select([self.process.stdout], [], [], seconds)[0]
        assert has_spoken, f"no '{word}' within {seconds} s\n{self.complaints()}"
        assert self.process.stdout.readline().decode().strip() == word, self.complaints()

    def resume(self):
        self.process.stdin.write(b"\n")

    def succeeds(self):
        """It must also be silent: Python only prints an exception in a hook or a finalizer."""
        status = self.process.wait(PATIENCE)
        assert (status, self.complaints()) == (0, ""), self.complaints()
