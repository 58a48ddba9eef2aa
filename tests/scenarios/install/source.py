"""A clone of HEAD, for the scenarios that compile."""

import contextlib
import os
import tempfile
from pathlib import Path

import pytest

from harness.basics import ROOT, run


@contextlib.contextmanager
def quickly_built_clone(target):
    """Meanwhile cargo builds in `target`, without optimisation. It may need the registry, so use it outside a sandbox."""
    profile = {"OPT_LEVEL": "0", "LTO": "off", "DEBUG": "false", "CODEGEN_UNITS": "16"}
    variables = {
        f"CARGO_PROFILE_{name}_{key}": value for name in ("RELEASE", "DIST") for key, value in profile.items()
    }
    variables |= {"CARGO_TARGET_DIR": str(target), "AWS_LC_SYS_NO_JITTER_ENTROPY": "1"}
    # The profiles' levels for single packages override the variables, but not this flag.
    variables["RUSTFLAGS"] = "-Copt-level=0 -Cdebug-assertions=off"

    parent = os.environ.get("DFS_TEST_DIR", "/var/tmp")
    with tempfile.TemporaryDirectory(dir=parent) as work, pytest.MonkeyPatch.context() as patch:
        patch.delenv("DFS_BIN_DIR", raising=False)
        for name, value in variables.items():
            patch.setenv(name, value)

        clone = Path(work, "clone")
        run("git", "clone", "-q", ROOT, clone)
        run("cargo", "fetch", "--locked", cwd=clone)
        yield clone
