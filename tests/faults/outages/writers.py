"""Loops for actors that write into an outage, and return what was acknowledged."""

import contextlib
import itertools
import os
import time

from harness.calls import write_file


def copy_until_error(directory):
    closed = {}
    with contextlib.suppress(OSError):
        for number in itertools.count():
            name = f"{directory}/{number}"
            data = b"%08d" % number * 128
            write_file(name, data)
            closed[name] = data
            time.sleep(0.01)
    return closed


def append_until_error(fd, seconds):
    lines = []
    end = time.monotonic() + seconds
    with contextlib.suppress(OSError):
        while time.monotonic() < end:
            line = b"line %d" % len(lines)
            os.write(fd, line + b"\n")
            lines.append(line)
            time.sleep(0.1)
    return lines


def mkdir_until_error(directory):
    """Returns how many calls have succeeded."""
    with contextlib.suppress(OSError):
        for number in itertools.count():
            os.mkdir(f"{directory}/{number}")
            time.sleep(0.002)
    return number
