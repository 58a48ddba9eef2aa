"""What happens to sessions and open files when the process forks or exits."""

import atexit
import functools
import multiprocessing.util
import os
import weakref
from typing import TYPE_CHECKING

from . import _native

if TYPE_CHECKING:
    from .files import File

# Below those of multiprocessing itself, so that a worker's queues are flushed first.
EXIT_PRIORITY = -1000

writers: "weakref.WeakSet[File]" = weakref.WeakSet()


@functools.cache
def finish_at_exit() -> None:
    """Called before a session is opened. A worker of multiprocessing skips `atexit`."""
    if multiprocessing.parent_process() is not None:
        multiprocessing.util.Finalize(None, finish, exitpriority=EXIT_PRIORITY)


def finish() -> None:
    """Ends the sessions, unless Python has yet to close a file: its text or compressing wrapper may hold data."""
    unclosed = [file for file in writers if not file.closed]
    if not unclosed:
        _native.end_sessions()

    # A worker of multiprocessing closes nothing, but what it has flushed must survive.
    for file in unclosed:
        if not file.is_pending:
            file.raw.sync()


def after_fork_in_child() -> None:
    _native.after_fork_in_child()
    finish_at_exit.cache_clear()

    # Their buffers are the parent's, and must not be written twice.
    for file in list(writers):
        file.abandon()


atexit.register(finish)
os.register_at_fork(after_in_child=after_fork_in_child)
