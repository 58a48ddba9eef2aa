"""Installs the programs that tests need: Debian packages as root, everything else in the user's cache directory.

What cannot be installed stays missing, and the parts that need it are skipped by name.
"""

import glob
import os
import shutil
import subprocess
import sys
from pathlib import Path

from .paths import CACHE

TOOLS = CACHE / "tools"
INSTALL_SECONDS = 1800
PYTHON_LINTERS = ["ruff==0.17.9", "mypy==2.5.0"]
SCRIPT_LINTERS = ["eslint@10.17.0", "@eslint/js@10.0.1", "typescript@7.1.2"]
FORMATTERS = ["@bufbuild/buf@1.76.0", "prettier@3.10.3"]
SYSTEM_PIP = "/usr/bin/pip3"
UNITS = Path("/lib/systemd/system")
# Debian starts these on all addresses when it installs them. The tests run their own.
NETWORK_SERVERS = ["smbd.service", "nmbd.service", "nfs-ganesha.service", "rpcbind.socket", "rpcbind.service"]
CRATES = {"pjdfstest": "0.2.2", "fsx": "0.3.2", "cargo-deny": "0.19.0"}


def _install(what: str, *commands: list[str]) -> bool:
    print(f"installing {what}")
    for command in commands:
        try:
            done = subprocess.run(
                command,
                env=os.environ | {"DEBIAN_FRONTEND": "noninteractive"},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                errors="replace",
                timeout=INSTALL_SECONDS,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            print(f"cannot install {what}: {error}")
            return False
        if done.returncode != 0:
            print(f"cannot install {what}:", *done.stdout.splitlines()[-8:], sep="\n    ")
            return False
    return True


def _apt(packages: list[str], *options: str) -> None:
    if packages and os.geteuid() == 0 and shutil.which("apt-get"):
        # A failed update is no reason to give up: the lists that are there may do.
        install = 'apt-get update -qq; exec apt-get install -y -qq -o DPkg::Lock::Timeout=300 "$@"'
        new_servers = [unit for unit in NETWORK_SERVERS if not (UNITS / unit).exists()]
        _install(" ".join(packages), ["sh", "-c", install, "sh", *options, *packages])

        for unit in new_servers:
            if (UNITS / unit).exists() and Path("/run/systemd/system").exists():
                subprocess.run(["systemctl", "disable", "--quiet", "--now", unit], timeout=INSTALL_SECONDS, check=False)


def is_installed(name: str) -> bool:
    return bool(glob.glob(name) if os.path.isabs(name) else shutil.which(name))


def debian(programs: dict[str, str], *, recommends: bool = True) -> None:
    """Installs the package of each program that is missing. An absolute pattern stands for any file."""
    options = [] if recommends else ["--no-install-recommends"]
    _apt(sorted({package for program, package in programs.items() if not is_installed(program)}), *options)


def _add_to_path(directory: Path) -> None:
    os.environ["PATH"] = f"{directory}{os.pathsep}{os.environ['PATH']}"


def conda(name: str, version: str, program: str | None = None) -> None:
    """Puts a package from conda-forge on PATH. `program`: one that it has, if none has its name."""
    prefix = TOOLS / f"{name}-{version}"
    if not (prefix / "bin" / (program or name)).exists() and shutil.which("micromamba"):
        package = f"{name}={version}"
        _install(package, ["micromamba", "create", "-y", "-q", "-p", str(prefix), "-c", "conda-forge", package])
    # At the end, so that the programs of its dependencies replace none of the system's.
    os.environ["PATH"] += f"{os.pathsep}{prefix / 'bin'}"


def rust_target(target: str) -> bool:
    """Installs Rust's standard library for another machine, and says whether it is there."""
    return _install(f"Rust for {target}", ["rustup", "target", "add", target])


def crate(name: str) -> None:
    """Puts the pinned version of a Rust program on PATH."""
    version = CRATES[name]
    prefix = TOOLS / f"{name}-{version}"
    program = prefix / "bin" / name
    # conda-forge has this one prebuilt, which saves a long compilation.
    if name == "cargo-deny":
        conda(name, version)
    if not program.exists():
        build = TOOLS / "build"
        _install(name, ["cargo", "install", "-q", "--locked", "--root", str(prefix), "--target-dir", str(build), "--version", version, name])
    _add_to_path(program.parent)


def python_packages(packages: list[str]) -> Path:
    """Installs pinned packages in a virtual environment, and returns its directory of programs."""
    prefix = TOOLS / "-".join([f"python{sys.version_info.major}.{sys.version_info.minor}", *packages]).replace("==", "")
    complete = prefix / "complete"
    # The environment links to an interpreter, which may have been removed since.
    if not (complete.exists() and (prefix / "bin" / "python").exists()):
        if subprocess.run([sys.executable, "-c", "import ensurepip"], capture_output=True, check=False).returncode != 0:
            _apt(["python3-venv"])
        create = [sys.executable, "-m", "venv", "--clear", str(prefix)]
        if _install(" ".join(packages), create, [str(prefix / "bin" / "pip"), "install", "-q", *packages]):
            complete.touch()
    return prefix / "bin"


def system_python_packages(packages: list[str]) -> Path:
    """Installs pinned packages for the system's interpreter, which every user can run. Returns their directory."""
    debian({SYSTEM_PIP: "python3-pip"}, recommends=False)
    interpreter = Path(SYSTEM_PIP).with_name("python3").resolve()
    prefix = TOOLS / "-".join(["system", interpreter.name, *packages]).replace("==", "")
    complete = prefix / "complete"
    if not complete.exists() and _install(" ".join(packages), [SYSTEM_PIP, "install", "-q", "--upgrade", "--target", str(prefix), *packages]):
        complete.touch()
    return prefix


def npm_packages(packages: list[str]) -> Path:
    """Installs pinned packages, and returns their directory of modules."""
    prefix = TOOLS / "-".join(packages).replace("/", "-")
    complete = prefix / "complete"
    if not shutil.which("npm"):
        conda("nodejs", "26", "npm")
    install = ["npm", "install", "--silent", "--ignore-scripts", "--no-audit", "--no-fund", "--prefix", str(prefix), *packages]
    if not complete.exists() and _install(" ".join(packages), install):
        complete.touch()
    return prefix / "node_modules"


def missing(program: str) -> str | None:
    """Why a part that runs this program cannot run, if it cannot."""
    return None if shutil.which(program) else f"{Path(program).name} is not installed"
