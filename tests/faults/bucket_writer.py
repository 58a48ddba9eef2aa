"""The steps of the mount in test_gateways.py. An actor runs them, and cannot import boto3."""

import contextlib
import os

from harness.calls import sync, write_synced


def write_by_mount(step, key, body):
    """Returns whether the step has won its key."""
    with contextlib.suppress(FileExistsError):
        os.mkdir("raced/dir")

    write_synced("staged", body)
    with contextlib.suppress(FileNotFoundError, FileExistsError):
        if step == "claim":
            try:
                os.link("staged", f"raced/{key}")
            finally:
                os.unlink("staged")
            sync("raced")
            return True

        if step == "replace":
            os.rename("staged", f"raced/{key}")
        elif step == "overwrite":
            write_synced(f"raced/{key}", body)
        else:
            os.unlink(f"raced/{key}")
    return False
