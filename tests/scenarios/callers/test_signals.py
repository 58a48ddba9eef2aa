"""SIGHUP ends no dfs program, and an outage keeps no program on a hard mount from ending."""

import os
import signal
import subprocess
import time
from pathlib import Path

from harness.basics import run, wait_for

from .mounts import FORK, TIMEOUT, WITHOUT_PTRACE, Worker

DEFAULT_HANGUP = ["env", "--default-signal=HUP"]


def ignores_hangup(pid):
    mask = Path(f"/proc/{pid}/status").read_text().split("SigIgn:")[1].split()[0]
    return int(mask, 16) & 1 << (signal.SIGHUP - 1) != 0


def test_a_mount_outlives_its_terminal(directory, new_mount):
    terminal, log = os.openpty()
    mount, top = new_mount(DEFAULT_HANGUP, log=log)
    (top / "before").write_text("text")
    os.close(terminal)
    os.close(log)
    mount.process.send_signal(signal.SIGHUP)

    (top / "after").write_text("text")
    assert [ignores_hangup(child) for child in mount.children()] == [True]
    mount.process.terminate()
    assert mount.process.wait(TIMEOUT) == 0
    assert [(directory / name).read_text() for name in ("before", "after")] == ["text"] * 2


def test_the_servers_ignore_sighup_from_their_start(cluster, subtests):
    settings = cluster.work / "settings"
    os.mkfifo(settings)
    for program in ("dfs-master", "dfs-chunkd", "dfs-gateway"):
        with (
            subtests.test(program),
            subprocess.Popen([*DEFAULT_HANGUP, program, "--config", settings]) as server,
        ):
            try:
                wait_for("it ignores SIGHUP", lambda server=server: ignores_hangup(server.pid))
            finally:
                server.kill()


def test_a_local_cluster_keeps_running_after_sighup(cluster, directory):
    servers = [cluster.pid(name) for name in ("master-1", "chunkd-1", "gateway")]
    for pid in servers:
        assert ignores_hangup(pid)
        os.kill(pid, signal.SIGHUP)

    (directory / "file").write_text("text")
    assert run("dfs", "cat", f"/{directory.name}/file").stdout == "text"


def start_writer(path, finish):
    """A process that has written too much for its close to return at once, and then calls `finish`."""
    written = FORK.Event()

    def work():
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT)
        os.write(descriptor, b"x" * (5 << 20))
        written.set()
        finish(descriptor)

    process = Worker(work).process
    assert written.wait(TIMEOUT)
    return process


def test_waiting_programs_end_and_their_data_is_stored(cluster, directory, new_mount):
    tops = [new_mount(wrapper, "hard")[1] for wrapper in ((), WITHOUT_PTRACE)]
    signals = [signal.SIGKILL, signal.SIGTERM, signal.SIGINT]
    with cluster.frozen("chunkd-1"):
        exiting = start_writer(tops[1] / "exits", lambda _: None)
        for index, top in enumerate(tops):
            writers = [start_writer(top / f"{index}.{number}", os.fsync) for number in signals]
            time.sleep(0.3)
            for writer, number in zip(writers, signals, strict=True):
                os.kill(writer.pid, number)

            began = time.monotonic()
            wait_for(
                "the writers end",
                lambda writers=writers: not any(writer.is_alive() for writer in writers),
                interval=0.01,
            )
            assert time.monotonic() - began < 4.5
            assert [-writer.exitcode for writer in writers] == signals
        wait_for("the program exits", lambda: exiting.exitcode == 0)

    assert [file.read_bytes().count(b"x") for file in directory.iterdir()] == [5 << 20] * 7


def test_an_unmount_fails_and_sigterm_ends_the_mount(cluster, directory, new_mount):
    """It waits for the default operation timeout."""
    mounts = [new_mount(WITHOUT_PTRACE, "hard") for _ in range(2)]
    (kept, _), (ended, _) = mounts
    with cluster.frozen("chunkd-1"):
        for index, (_, top) in enumerate(mounts):
            start_writer(top / str(index), os.fsync).kill()
        ended.process.terminate()
        unmount = subprocess.run(["dfs-mount", "--unmount", kept.path], timeout=2 * TIMEOUT, check=False)
        assert (unmount.returncode, kept.is_mounted()) == (1, True)
        assert (ended.process.wait(TIMEOUT), ended.is_mounted()) == (1, False)

    assert (directory / "0").read_bytes().count(b"x") == 5 << 20
