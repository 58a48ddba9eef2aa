"""The copy of a clone that cargo builds.

Cargo decides by modification times what to compile again, and a new clone or a switch of branches changes them. In the copy, a file's time
changes only with its contents. So clones share what they have built, and none gets a stale build of another.
"""

import shutil
import subprocess
from pathlib import Path

from .part import SetupError


def files_of(clone: Path) -> set[str]:
    """The files that git does not ignore, including those that are not committed yet."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.run(listing, cwd=clone, capture_output=True, text=True, timeout=60, check=False)
    if listed.returncode != 0:
        raise SetupError(f"git ls-files: {listed.stderr.strip()}")
    return {name for name in listed.stdout.split("\0") if (clone / name).is_file()}


def update_copy(clone: Path, copy: Path) -> None:
    names = files_of(clone)

    # In reverse order, a directory comes after its entries.
    for path in sorted(copy.rglob("*"), reverse=True):
        if path.is_dir():
            if not any(path.iterdir()):
                path.rmdir()
        elif str(path.relative_to(copy)) not in names:
            path.unlink()

    for name in names:
        copied = copy / name
        if not copied.exists() or copied.read_bytes() != (clone / name).read_bytes():
            copied.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(clone / name, copied)
        shutil.copymode(clone / name, copied)
