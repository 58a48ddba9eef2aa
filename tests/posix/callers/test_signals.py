"""SIGHUP ends no dfs program, and an outage keeps no program on a hard mount from ending."""

import os
import signal
import subprocess
import time
from pathlib import Path

from mounts import FORK, TIMEOUT, WITHOUT_PTRACE, WORK, MountTest, Worker, pid_of, run, stopped, wait_until

DEFAULT_HANGUP = ["env", "--default-signal=HUP"]


def ignores_hangup(pid):
    mask = Path(f"/proc/{pid}/status").read_text().split("SigIgn:")[1].split()[0]
    return int(mask, 16) & 1 << (signal.SIGHUP - 1) != 0


class Hangup(MountTest):
    def test_a_mount_outlives_its_terminal(self):
        terminal, log = os.openpty()
        mount, top = self.mount(DEFAULT_HANGUP, log=log)
        (top / "before").write_text("text")
        os.close(terminal)
        os.close(log)
        mount.process.send_signal(signal.SIGHUP)

        (top / "after").write_text("text")
        self.assertEqual([ignores_hangup(child) for child in mount.children()], [True])
        mount.process.terminate()
        self.assertEqual(mount.process.wait(TIMEOUT), 0)
        self.assertEqual([(self.top / name).read_text() for name in ("before", "after")], ["text"] * 2)

    def test_the_servers_ignore_it_from_their_start(self):
        settings = WORK / "settings"
        os.mkfifo(settings)
        for program in ("dfs-master", "dfs-chunkd", "dfs-gateway"):
            with self.subTest(program), subprocess.Popen([*DEFAULT_HANGUP, program, "--config", settings]) as server:
                try:
                    wait_until(lambda server=server: ignores_hangup(server.pid))
                finally:
                    server.kill()

    def test_a_local_cluster_keeps_running(self):
        servers = [pid_of(name) for name in ("master-1", "chunkd-1", "gateway")]
        for pid in servers:
            self.assertTrue(ignores_hangup(pid))
            os.kill(pid, signal.SIGHUP)

        (self.top / "file").write_text("text")
        self.assertEqual(run("dfs", "cat", f"/{self.top.name}/file"), b"text")


class HardMount(MountTest):
    def start_writer(self, path, finish):
        """A process that has written too much for its close to return at once, and then calls `finish`."""
        written = FORK.Event()

        def work():
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT)
            os.write(descriptor, b"x" * (5 << 20))
            written.set()
            finish(descriptor)

        process = Worker(work).process
        self.assertTrue(written.wait(TIMEOUT))
        return process

    def test_waiting_programs_end_and_their_data_is_stored(self):
        tops = [self.mount(wrapper, "hard")[1] for wrapper in ((), WITHOUT_PTRACE)]
        signals = [signal.SIGKILL, signal.SIGTERM, signal.SIGINT]
        with stopped("chunkd-1"):
            exiting = self.start_writer(tops[1] / "exits", lambda _: None)
            for index, top in enumerate(tops):
                writers = [self.start_writer(top / f"{index}.{number}", os.fsync) for number in signals]
                time.sleep(0.3)
                for writer, number in zip(writers, signals, strict=True):
                    os.kill(writer.pid, number)

                began = time.monotonic()
                wait_until(lambda writers=writers: not any(writer.is_alive() for writer in writers))
                self.assertLess(time.monotonic() - began, 4.5)
                self.assertEqual([-writer.exitcode for writer in writers], signals)
            wait_until(lambda: exiting.exitcode == 0)

        self.assertEqual([file.read_bytes().count(b"x") for file in self.top.iterdir()], [5 << 20] * 7)

    # It waits for the default operation timeout.
    if os.environ.get("DFS_TEST_SIZE") != "short":

        def test_an_unmount_fails_and_sigterm_ends_the_mount(self):
            mounts = [self.mount(WITHOUT_PTRACE, "hard") for _ in range(2)]
            (kept, _), (ended, _) = mounts
            with stopped("chunkd-1"):
                for index, (_, top) in enumerate(mounts):
                    self.start_writer(top / str(index), os.fsync).kill()
                ended.process.terminate()
                unmount = subprocess.run(["dfs-mount", "--unmount", kept.path], timeout=2 * TIMEOUT, check=False)
                self.assertEqual((unmount.returncode, kept.is_mounted()), (1, True))
                self.assertEqual((ended.process.wait(TIMEOUT), ended.is_mounted()), (1, False))

            self.assertEqual((self.top / "0").read_bytes().count(b"x"), 5 << 20)
