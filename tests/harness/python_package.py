"""The Python package as its wheel would install it, from the checkout and the built library. maturin is not needed."""

import shutil
import tomllib
from pathlib import Path

from .basics import PROGRAMS, ROOT

LIBRARY = PROGRAMS / "libdfs_python.so"
# The interpreter that runs the tests may lie in a home directory. Every user can run this one.
SYSTEM_PYTHON = "/usr/bin/python3"


def stage(directory: Path) -> None:
    """Puts the package into a directory of modules, where fsspec finds it by its entry point."""
    assert LIBRARY.exists(), f"{LIBRARY} is missing: build with --workspace --bins --lib"
    shutil.copytree(ROOT / "python/dfs", directory / "dfs", ignore=shutil.ignore_patterns("*.so", "__pycache__"))
    shutil.copy(LIBRARY, directory / "dfs/_native.abi3.so")

    project = tomllib.loads((ROOT / "python/pyproject.toml").read_text())["project"]
    lines = []
    for group, entries in project["entry-points"].items():
        lines += [f"[{group}]", *(f"{name} = {target}" for name, target in entries.items())]

    metadata = directory / f"{project['name']}-0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: 0\n")
    (metadata / "entry_points.txt").write_text("\n".join(lines) + "\n")


def open_to_all(directory: Path) -> None:
    """Lets every user read a tree, whatever the umask of the checkout was."""
    for path in [directory, *directory.rglob("*")]:
        path.chmod(0o755 if path.is_dir() else 0o644)
