"""Runs the command lines of the manual, here or in a container."""

import os
import subprocess
from pathlib import Path

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "dfs")
BASE = "localhost/base"


def sh(command, *, via=(), check=True, seconds=600, fill=None, **more):
    """Runs a command line, and returns its output, or None if it may fail and does.

    `fill` replaces the manual's placeholders.
    """
    for placeholder, value in (fill or {}).items():
        command = command.replace(placeholder, str(value))
    more.setdefault("input", "")
    done = subprocess.run(
        [*via, "bash", "-euo", "pipefail", "-c", command],
        capture_output=True,
        text=True,
        timeout=seconds,
        check=False,
        **more,
    )
    assert not check or done.returncode == 0, (
        f"{command} exited with {done.returncode}:\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
    )
    return done.stdout.strip() if done.returncode == 0 else None


def shell_in(container, *options):
    return lambda command, **more: sh(command, via=["podman", "exec", "-i", *options, container], **more)
