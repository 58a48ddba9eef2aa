"""Runs one program on one mount, in a pid namespace, so that all its processes can be killed at once."""

import contextlib
import os
import signal
import subprocess
import time

from harness.actor import PATIENCE, python_module
from harness.basics import run

from . import record

RECOVERY_SECONDS = 240


class Worker:
    def __init__(self, program, mount):
        self.program = program
        self.mount = mount
        self.name = f"{program.name}-{mount.name}"
        self.log = mount.cluster.logs / f"{self.name}.log"
        self.process = None
        self.record = None
        # The record of each life, and when its mount was killed.
        self.lives = {}
        mount.workers.append(self)

    def start(self, phase="work"):
        self.record = self.log.with_name(f"{self.name}-{len(self.lives)}.record")
        self.record.touch()
        self.lives[self.record] = None

        command = ["unshare", "--pid", "--ipc", "--net", "--kill-child", *python_module("faults.programs")]
        command += [self.program.name, phase, self.mount.path / self.program.name, self.record]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, cwd="/")

    def finish(self, seconds=PATIENCE, stdin=b""):
        """The end of its input tells the program to stop."""
        self.process.communicate(stdin, seconds)
        assert self.process.returncode == 0, f"{self.name} failed: {self.log.read_text()[-2000:]}"
        self.process = None

    def kill(self, mount_killed_at):
        if not self.process:
            return
        self.lives[self.record] = mount_killed_at

        # unshare exits after its child, and that after all other processes of the namespace.
        deadline = time.monotonic() + PATIENCE
        while self.process.poll() is None:
            assert time.monotonic() < deadline, f"{self.name} cannot be killed"
            for child in run("pgrep", "--parent", str(self.process.pid), check=False).stdout.split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(child), signal.SIGKILL)
            time.sleep(0.05)
        self.process.stdin.close()
        self.process = None

    def events(self):
        return [event for path, killed_at in self.lives.items() for event in record.read(path, killed_at)]

    def wait_for_progress(self, since):
        """Records a violation if there is none, so that the run goes on to check the data."""
        while not any(event.time > since for event in record.promised(record.read(self.record))):
            if self.process.poll() is not None or time.monotonic() > since + RECOVERY_SECONDS:
                record.Recorder(self.record).add("violation", f"{self.name} is stuck in a healthy cluster")
                return
            time.sleep(0.5)

    @contextlib.contextmanager
    def held(self, seconds):
        """Holds the program in the middle of its work. Yields whether it got there in that time."""
        request = self.record.with_suffix(".hold")
        deadline = time.monotonic() + seconds
        with self.record.open() as file:
            file.seek(0, os.SEEK_END)
            request.touch()
            while not (is_held := '"held"' in file.read()) and time.monotonic() < deadline:
                time.sleep(0.005)
        yield is_held
        request.unlink()
