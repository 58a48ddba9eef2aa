"""Builds in a target directory that clones share, so that only what has changed is compiled."""

import fcntl
import json
import os
import shutil
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from .part import SetupError
from .paths import CACHE, ROOT, SOURCE, TARGET

# One profile and always the whole workspace: any other choice selects other features, and compiles the dependencies again.
PROFILE = "checked"
WORKSPACE = ["--locked", "--profile", PROFILE, "--workspace"]
PROGRAMS = ["dfs", "dfs-master", "dfs-chunkd", "dfs-mount"]
# Only `--lib` builds libdfs_python.so, because no program or test depends on it.
PRODUCTS = ["--bins", "--lib"]
BUILD_SECONDS = 3600
LOCK_SECONDS = 2 * 3600
# Huge pages for the compiler's allocator: page faults are expensive in a virtual machine.
ENV = {"CARGO_TARGET_DIR": str(TARGET), "MALLOC_CONF": "thp:always,metadata_thp:always"}


@dataclass
class TestBinary:
    """`name` is the package's folder for its unit tests, and `folder/target` for other tests."""

    name: str
    path: Path
    package: Path


def _cargo(*arguments: str, cwd: Path = SOURCE, env: dict[str, str] | None = None) -> str:
    """Returns cargo's standard output. Its diagnostics go to the terminal."""
    env = os.environ | ENV | (env or {})
    try:
        done = subprocess.run(["cargo", *arguments], cwd=cwd, env=env, stdout=subprocess.PIPE, text=True, timeout=BUILD_SECONDS, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise SetupError(f"cargo {arguments[0]}: {error}") from error
    if done.returncode != 0:
        raise SetupError(f"cargo {' '.join(arguments)} failed")
    return done.stdout


def lock_target() -> IO[str]:
    """Reserves the copy and the target directory until the returned file is closed: another run would replace the programs under test."""
    TARGET.mkdir(parents=True, exist_ok=True)
    lock = (TARGET / "test.lock").open("w")
    for waited in range(LOCK_SECONDS):
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if waited == 0:
                print(f"waiting for another run that uses {TARGET}")
            time.sleep(1)
        else:
            return lock
    raise SetupError(f"another run has used {TARGET} for {LOCK_SECONDS} s")


def build_tests() -> list[TestBinary]:
    """Builds every test binary, and the programs in the same profile."""
    return _build_tests(*PRODUCTS, "--tests")


def build_programs() -> Path:
    """Builds only the programs of `build_tests` and the Python library, and returns their directory."""
    # Without any test, cargo would leave out the features of the dev-dependencies and compile everything again.
    _build_tests(*PRODUCTS, "--test", "systemd")
    return TARGET / PROFILE


def build_optimised_simulator() -> list[TestBinary]:
    """Builds only the simulator. It shares the dependencies of `build_tests`."""
    return _build_tests("--config", ".cargo/simulator.toml", "--test", "sim")


def _build_tests(*targets: str) -> list[TestBinary]:
    env = {"RUSTC_WORKSPACE_WRAPPER": str(SOURCE / "scripts/testrunner/rustc-wrapper.sh")}
    output = _cargo("build", "-q", *WORKSPACE, *targets, "--message-format=json-render-diagnostics", env=env)
    messages: list[dict[str, Any]] = [json.loads(line) for line in output.splitlines()]
    binaries = []
    for message in messages:
        if message["reason"] == "compiler-artifact" and message["profile"]["test"]:
            target = message["target"]
            folder = str(Path(message["manifest_path"]).parent.relative_to(SOURCE))
            name = folder if target["kind"] == ["lib"] else f"{folder}/{target['name']}"
            binaries.append(TestBinary(name, Path(message["executable"]), ROOT / folder))
    return sorted(binaries, key=lambda binary: binary.name)


def build_release(source: Path = SOURCE, target: Path = TARGET) -> Path:
    """Builds the programs as scripts/quickstart does, and the Python library if the source has one. Returns their directory."""
    _cargo("build", "-q", "--locked", "--release", "--workspace", *PRODUCTS, "--target-dir", str(target), cwd=source)
    return target / "release"


def released_programs(commit: str) -> Path:
    """The programs of an earlier release, built once from the repository's history."""
    programs = CACHE / "releases" / commit
    if programs.exists():
        return programs
    print(f"building release {commit}")
    programs.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=programs.parent) as work:
        source, built = Path(work, "source"), Path(work, "programs")
        source.mkdir()
        built.mkdir()
        export = ["bash", "-o", "pipefail", "-c", 'git archive "$0" | tar -xm -C "$1"', commit, str(source)]
        if subprocess.run(export, cwd=ROOT, timeout=BUILD_SECONDS, check=False).returncode != 0:
            raise SetupError(f"this clone lacks commit {commit}: run git fetch --unshallow")
        release = build_release(source, Path(work, "target"))
        for name in PROGRAMS:
            shutil.copy(release / name, built)
        built.rename(programs)
    return programs
