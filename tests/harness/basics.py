"""Sizes, commands and waits."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path
from unittest import SkipTest

from .actor import PATIENCE

ROOT = Path(__file__).resolve().parents[2]
RELEASE_BUILD = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "release"
PROGRAMS = Path(os.environ.get("DFS_BIN_DIR") or RELEASE_BUILD).resolve()
RELEASE_VARIABLES = {"0.3.0": "DFS_OLD_BIN_DIR"}
FULL = os.environ.get("DFS_TEST_SIZE", "full") != "short"
MIB = 1 << 20
# Options of `run` for a user without privileges.
UNPRIVILEGED = {"user": 1000, "group": 1000, "extra_groups": []}


def size(full, short):
    """The second value in the gate, and otherwise the first."""
    return full if FULL else short


def need(*programs):
    for program in programs:
        if not shutil.which(program):
            raise SkipTest(f"{program} is not installed")


def released(version):
    """The directory with the programs of an earlier release."""
    variable = RELEASE_VARIABLES[version]
    if not os.environ.get(variable):
        raise SkipTest(f"needs the programs of release {version} in {variable}")
    return Path(os.environ[variable]).resolve()


def run(*command, check=True, timeout=300, text=True, **more):
    """Captures the output. The arguments may be paths and numbers."""
    words = [word if isinstance(word, bytes) else str(word) for word in command]
    if "input" not in more:
        more.setdefault("stdin", subprocess.DEVNULL)

    done = subprocess.run(words, capture_output=True, text=text, timeout=timeout, check=False, **more)
    if check and done.returncode != 0:
        output = done.stdout[-4000:] + done.stderr[-4000:]
        raise AssertionError(f"{words} exited with {done.returncode}:\n{output}")
    return done


def refused(status, pattern, *command, may_print=False, **more):
    """The command must exit with the status and print one matching line of errors, which is returned."""
    done = run(*command, check=False, **more)
    assert done.returncode == status, done
    assert may_print or not done.stdout, done
    assert done.stderr.count("\n") == 1, done
    assert re.search(pattern, done.stderr), done
    return done.stderr.strip()


def poll(condition, seconds=PATIENCE, interval=None):
    """The condition's first true value, or its last false one. It slows down: many tests wait at once."""
    began = time.monotonic()
    while True:
        waited = time.monotonic() - began
        value = condition()
        if value or waited >= seconds:
            return value
        time.sleep(interval or min(0.02 + waited / 4, 0.5))


def wait_for(what, condition, seconds=PATIENCE, interval=None):
    """Returns the condition's first true value."""
    value = poll(condition, seconds, interval)
    if not value:
        raise AssertionError(f"not within {seconds} s: {what}")
    return value


def memory(process, figure):
    """A figure in bytes, such as VmHWM, from a process's directory in /proc."""
    return int(re.search(rf"{figure}:\s+(\d+)", (process / "status").read_text())[1]) * 1024


def mount_points():
    lines = Path("/proc/thread-self/mountinfo").read_bytes().splitlines()
    escape = re.compile(rb"\\(\d{3})")
    points = (escape.sub(lambda code: bytes([int(code[1], 8)]), line.split()[4]) for line in lines)
    return [Path(os.fsdecode(point)) for point in points]


def mounted(path):
    return Path(path) in mount_points()


def detach(path, check=True):
    """Unmounts without a call to the file system, which may be dead."""
    run("umount", "--internal-only", "--no-canonicalize", "--lazy", path, check=check)


def thread_states(pid):
    """It starts no process, which would flush the caller's open files."""
    states = set()
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                states.add((thread / "stat").read_text().rpartition(") ")[2][0])
    return states


def is_stopped(pid):
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


def freeze(*pids):
    """Stops processes. After kill(2) the other threads run on until the main thread has taken the signal."""
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    wait_for(f"{pids} are stopped", lambda: all(map(is_stopped, pids)), interval=0.005)


def has_ended(pid):
    """A process keeps its ports and locks until its last thread has ended."""
    return thread_states(pid) <= {"Z", "X"}


def fetch(url):
    """The HTTP status and the text. The status is 0 if there is no response."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(url, timeout=30) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except OSError as error:
        return 0, str(error)
