"""Checks that the workspace compiles for arm64, with Debian's C compiler."""

import os

from . import tools
from .part import Part
from .paths import CACHE

TARGET = "aarch64-unknown-linux-gnu"
C_COMPILER = "aarch64-linux-gnu-gcc"


def part(processors: int) -> Part:
    """Installs the toolchain."""
    tools.debian({C_COMPILER: "gcc-aarch64-linux-gnu"})
    has_library = tools.rust_target(TARGET)

    command = ["cargo", "check", "-q", "--locked", "--workspace", "--target", TARGET]
    env = {"CARGO_TARGET_DIR": os.fspath(CACHE / "arm64"), "CARGO_PROFILE_DEV_OPT_LEVEL": "0"}
    unavailable = tools.missing(C_COMPILER) if has_library else f"Rust for {TARGET} is not installed"
    return Part("check/arm64", command, timeout=3600, load=processors / 2, background=True, env=env, unavailable=unavailable)
