"""Threads, signals, outages, pickling, killed workers and other users."""

import concurrent.futures
import contextlib
import os
import pickle
import signal
import sys
import threading
import time
from pathlib import Path

import fsspec
import pytest

from harness.actor import PATIENCE
from harness.basics import UNPRIVILEGED, wait_for
from harness.calls import sync
from harness.python_package import SYSTEM_PYTHON

# Half of the time for which the leader keeps the leases of a dead session.
UNBLOCKED_S = 10


def is_asleep(pid):
    return Path(f"/proc/{pid}/task/{pid}/stat").read_text().rpartition(") ")[2][0] == "S"


def test_other_threads_run_while_a_call_waits(cluster, fs, top):
    fs.pipe(f"{top}/file", b"data")
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        thread = pool.submit(threading.get_ident).result()
        with cluster.frozen("master-1"):
            call = pool.submit(fs.cat_file, f"{top}/file")
            wait_for("the call has begun", lambda: call.done() or sys._current_frames()[thread].f_code.co_name == "cat_file")

            # A call that kept the GIL would let this thread go on only after its timeout.
            assert not concurrent.futures.wait([call], timeout=0.3).done
        assert call.result(PATIENCE) == b"data"


def test_ctrl_c_ends_a_call_and_leaves_the_session_usable(cluster, fs, top, child):
    def interrupt():
        program.resume()
        program.expect("calling")
        wait_for("the call waits", lambda: is_asleep(program.process.pid))
        program.process.send_signal(signal.SIGINT)
        program.expect("interrupted", UNBLOCKED_S)
        program.expect("ready")

    fs.pipe(f"{top}/file", b"data")
    program = child("be_interrupted", top)
    program.expect("ready")

    interrupt()
    with cluster.frozen("master-1"):
        interrupt()
        interrupt()

    program.resume()
    program.succeeds()


def test_an_outage_is_an_error_and_never_an_absent_file(cluster, top, mnt):
    def answers():
        with contextlib.suppress(OSError):
            return connected.exists(f"{top}/file")

    (mnt / "file").touch()
    connected = fsspec.filesystem("dfs", timeout=2)
    unconnected = fsspec.filesystem("dfs", timeout=1)
    wait_for("it has a session", answers)

    paths = dict.fromkeys(["exists", "lexists", "isfile", "isdir", "cat", "rm"], f"{top}/file")
    paths |= {"find": top, "du": top, "glob": f"{top}/*"}
    with concurrent.futures.ThreadPoolExecutor(len(paths) + 1) as pool, cluster.frozen("master-1"):
        calls = {method: pool.submit(getattr(connected, method), path) for method, path in paths.items()}
        calls["connect"] = pool.submit(unconnected.exists, top)
        errors = {method: call.exception(PATIENCE) for method, call in calls.items()}

    assert isinstance(errors.pop("connect"), OSError)
    assert {method: type(error) for method, error in errors.items()} == dict.fromkeys(paths, TimeoutError)
    wait_for("it works again", answers)


def test_a_file_system_and_a_reader_are_pickled_with_their_options(cluster, top, tmp_path, child):
    fs = fsspec.filesystem("dfs", credential=os.environ["DFS_CREDENTIAL"], masters=os.environ["DFS_MASTERS"].split(","))
    fs.pipe(f"{top}/file", b"0123456789")
    with fs.open(f"{top}/file") as reader:
        reader.read(4)
        (tmp_path / "pickled").write_bytes(pickle.dumps((fs, reader)))

    without_settings = {name: value for name, value in os.environ.items() if not name.startswith("DFS_")}
    child("use_pickled", tmp_path / "pickled", env=without_settings).succeeds()

    with fs.open(f"{top}/file", "ab") as writer, pytest.raises(TypeError):
        pickle.dumps(writer)


@pytest.mark.parametrize("mode", ["rb", "ab"])
def test_a_killed_worker_blocks_nobody_who_does_not_need_its_open_file(cluster, fs, top, mnt, child, mode):
    def leases():
        (count,) = [session["leases"] for session in cluster.json("status", "--clients")["sessions"] if session["client"] == name]
        return count

    name = f"worker-{mode}"
    fs.pipe({f"{top}/{file}": b"data" for file in ("read", "opened", "held")})
    worker = child("work_until_killed", top, mode, env=os.environ | {"DFS_CLIENT__NAME": name})
    worker.expect("holding")
    wait_for("it leases only its open file", lambda: leases() <= 1, UNBLOCKED_S)
    worker.process.kill()
    killed = time.monotonic()

    fs.pipe(f"{top}/piped", b"replaced")
    fs.rm(f"{top}/made", recursive=True)
    (mnt / "absent").write_bytes(b"created")
    (mnt / "read").rename(mnt / "renamed")
    (mnt / "opened").chmod(0o600)
    (mnt / "written").unlink()
    mnt.chmod(0o700)
    sync(mnt.rename(f"{mnt}-renamed"))
    assert time.monotonic() - killed < UNBLOCKED_S


@pytest.mark.needs(SYSTEM_PYTHON)
def test_an_ordinary_user_needs_no_credential_beside_a_mount(fs, top, mnt, child):
    fs.pipe({f"{top}/{name}": name.encode() for name in ("public", "private", "closed/file")})
    fs.chmod(f"{top}/private", 0o600)
    fs.chmod(f"{top}/closed", 0o700)
    (mnt / "home").mkdir()
    os.chown(mnt / "home", UNPRIVILEGED["user"], UNPRIVILEGED["group"])

    child("act_as_ordinary_user", top, python=SYSTEM_PYTHON, env={"HOME": str(mnt / "home")}, cwd="/", **UNPRIVILEGED).succeeds()
    assert [(mnt / "home" / name).stat().st_uid for name in ("mine", "forked")] == [UNPRIVILEGED["user"]] * 2


def test_what_a_worker_has_flushed_survives_its_exit(fs, top, child):
    child("flush_in_worker", top).succeeds()
    assert fs.cat_file(f"{top}/log") == b"flushed"


def test_an_interrupted_append_is_not_repeated(fs, top):
    class InterruptedAfterWrite:
        def __init__(self, handle):
            self.handle = handle
            self.close = handle.close

        def write(self, offset, data):
            self.handle.write(offset, data)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), fs.open(f"{top}/log", "ab") as log:
        log.raw.handle = InterruptedAfterWrite(log.raw.handle)
        log.write(b"once")
        log.flush()
    assert fs.cat_file(f"{top}/log") == b"once"
