"""Which paths the arguments of a call stand for. Unlike in fsspec, a name that exists is never a pattern."""

import errno
import os
from collections.abc import Sequence
from glob import has_magic
from typing import Any

from fsspec import AbstractFileSystem
from fsspec.utils import other_paths, stringify_path

Path = str | os.PathLike[str]
Paths = Path | Sequence[Path]


def as_list(paths: Paths) -> list[Path]:
    return [paths] if isinstance(paths, str | os.PathLike) else list(paths)


def is_pattern(fs: AbstractFileSystem, path: Path) -> bool:
    return has_magic(os.fspath(path)) and not fs.lexists(path)


def expand(fs: AbstractFileSystem, paths: Paths, recursive: bool, maxdepth: int | None, **options: Any) -> list[str]:
    groups: dict[bool, list[Path]] = {}
    for path in as_list(paths):
        groups.setdefault(is_pattern(fs, path), []).append(path)

    found: set[str] = set()
    for are_patterns, group in groups.items():
        found.update(AbstractFileSystem.expand_path(fs, group, recursive, maxdepth, assume_literal=not are_patterns, **options))
    return sorted(found)


def pair_up(
    source_fs: AbstractFileSystem, source: Paths, target_fs: AbstractFileSystem, target: Paths, recursive: bool, maxdepth: int | None
) -> tuple[list[Any], list[Any]]:
    """The sources of a copy, and the target of each, by fsspec's rules."""
    if isinstance(source, list) and isinstance(target, list):
        return source, target

    sources = expand(source_fs, source, recursive, maxdepth)
    if isinstance(source, str | os.PathLike) and (not recursive or maxdepth is not None):
        sources = [name for name in sources if not source_fs.isdir(name)]
    if not sources:
        return [], []
    if isinstance(target, list):
        return sources, other_paths(sources, target)

    root = target_fs._strip_protocol(target)
    if not isinstance(source, str | os.PathLike):
        targets = other_paths(sources, root, flatten=True)
    elif is_pattern(source_fs, source):
        targets = other_paths(sources, root, exists=len(sources) == 1)
    else:
        is_into_directory = stringify_path(target).endswith("/") or target_fs.isdir(target)
        targets = other_paths(sources, root, exists=is_into_directory and not os.fspath(source).endswith("/"))

    refuse_duplicates(targets)
    return sources, targets


def refuse_duplicates(targets: list[str]) -> None:
    seen = set()
    for target in targets:
        if target in seen:
            raise FileExistsError(errno.EEXIST, "two sources would get the same name", target)
        seen.add(target)
