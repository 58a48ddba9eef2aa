"""Checks that the workspace compiles for arm64, with Debian's C compiler and conda-forge's Rust."""

import os

from . import tools
from .part import Part
from .paths import CACHE

TARGET = "aarch64-unknown-linux-gnu"
C_COMPILER = "aarch64-linux-gnu-gcc"
RUST = "1.95.0"


def part(processors: int) -> Part:
    """Installs the toolchain."""
    tools.debian({C_COMPILER: "gcc-aarch64-linux-gnu"})
    prefix = tools.TOOLS / f"rust-arm64-{RUST}"
    cargo = prefix / "bin" / "cargo"
    if not cargo.exists():
        tools.conda_environment(prefix, [f"rust={RUST}", f"rust-src={RUST}"])

    # The standard library comes from its source, which needs an unstable option of Cargo.
    command = [str(cargo), "check", "-q", "--locked", "--workspace", "-Zbuild-std", "--target", TARGET]
    env = {
        "RUSTC_BOOTSTRAP": "1",
        # The build script of indexmap 1 would look for a compiled standard library.
        "CARGO_FEATURE_STD": "1",
        "RUSTC": str(prefix / "bin" / "rustc"),
        "CARGO_TARGET_DIR": os.fspath(CACHE / "arm64"),
        "CARGO_PROFILE_DEV_OPT_LEVEL": "0",
    }
    unavailable = tools.missing(C_COMPILER) or tools.missing(str(cargo))
    return Part("check/arm64", command, timeout=3600, load=processors / 2, background=True, env=env, unavailable=unavailable)
