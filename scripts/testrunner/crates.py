"""The crates of the workspace, each named by its folder."""

import tomllib

from .paths import ROOT

FOLDERS: list[str] = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["members"]


def owner(name: str) -> str | None:
    """The innermost crate that a file of the repository lies in."""
    return max((folder for folder in FOLDERS if name.startswith(f"{folder}/")), key=len, default=None)
