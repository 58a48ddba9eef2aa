"""Functions of the C library that Python does not wrap."""

import ctypes
import os

LIBC = ctypes.CDLL(None, use_errno=True)


def call_libc(name, *arguments):
    """Calls a function that sets errno and returns -1 if it fails."""
    result = getattr(LIBC, name)(*arguments)
    if result < 0:
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")
    return result
