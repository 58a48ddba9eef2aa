"""fsspec's interface. It converts arguments and expands patterns; the library does the rest."""

import contextlib
import errno
import functools
import math
import os
import posixpath
import shutil
import stat
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from glob import has_magic
from typing import TYPE_CHECKING, Any, NamedTuple

from fsspec import AbstractFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.implementations.local import LocalFileSystem, make_path_posix
from fsspec.utils import check_contained, isfilelike, stringify_path

from . import _native
from .files import BUFFER_SIZE, File, Mode, RawFile
from .patterns import Path, Paths, as_list, expand, is_pattern, pair_up, refuse_duplicates
from .watch import Watch

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

Info = dict[str, Any]
Offsets = int | Sequence[int | None] | None

# A path with one of these errors leads to nothing. Any other error leaves the question open.
ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
TIMEOUT_MAX = 365 * 24 * 3600


class Snapshot(NamedTuple):
    name: str
    path: str
    created: datetime


class DfsFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """A dfs cluster. Without arguments it finds the cluster and the credential as the `dfs` command does.

    masters: addresses, as a list or separated by commas.
    credential, config: the files of `dfs --credential` and `dfs --config`.
    timeout: the seconds that a call waits for the cluster.
    auto_mkdir: whether writing a file creates the directories above it.
    """

    protocol = "dfs"
    root_marker = "/"

    def __init__(
        self,
        masters: str | Sequence[str] | None = None,
        credential: Path | None = None,
        config: Path | None = None,
        timeout: float | None = None,
        auto_mkdir: bool = True,
        **options: Any,
    ) -> None:
        unknown = options.keys() - {"use_listings_cache", "listings_expiry_time", "max_paths", "asynchronous", "loop"}
        if unknown:
            raise TypeError(f"unknown option {min(unknown)!r}: dfs takes masters, credential, config, timeout and auto_mkdir")
        if timeout is not None and not (isinstance(timeout, int | float) and 0 < timeout <= TIMEOUT_MAX):
            raise ValueError(f"timeout must be a number of seconds above 0 and up to {TIMEOUT_MAX}, not {timeout!r}")
        if not isinstance(masters, str | Sequence | None):
            raise TypeError(f"masters must be a string or a list of addresses, not {masters!r}")

        super().__init__(**options)
        addresses = masters if masters is None or isinstance(masters, str) else ",".join(masters)
        seconds = None if timeout is None else math.ceil(timeout)
        self._client = _native.Client(addresses, credential, config, seconds, auto_mkdir)

    @property
    def _intrans(self) -> bool:
        """A forked child is in no transaction: nothing would commit its files."""
        return self._transaction_pid == os.getpid()

    @_intrans.setter
    def _intrans(self, has_begun: bool) -> None:
        self._transaction_pid = os.getpid() if has_begun else None

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(one) for one in path]
        return cls._path(path)

    @staticmethod
    def _path(path: Path) -> str:
        """There is no working directory, so `dfs://a/b`, `dfs:///a/b` and `a/b` all mean `/a/b`."""
        names = os.fspath(path).removeprefix("dfs://").split("/")
        return "/" + "/".join(name for name in names if name not in ("", "."))

    def info(self, path: Path, **_: Any) -> Info:
        return self._client.info(self._path(path))

    def ls(self, path: Path, detail: bool = True, *, names_only: bool = False, **_: Any) -> Any:
        entries = self._client.entries(self._path(path), with_attrs=detail and not names_only)
        return entries if detail else [entry["name"] for entry in entries]

    def walk(self, path: Path, maxdepth: int | None = None, topdown: bool = True, on_error: Any = None, **options: Any) -> Any:
        """Unlike fsspec's, it omits a directory that it cannot list only if that is absent."""
        options.setdefault("names_only", not options.get("detail", False))
        yield from super().walk(path, maxdepth, topdown, on_error or raise_unless_absent, **options)

    def find(self, path: Path, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False, **options: Any) -> Any:
        options.setdefault("names_only", not detail)
        return super().find(path, maxdepth, withdirs, detail, **options)

    def glob(self, path: Path, maxdepth: int | None = None, **options: Any) -> Any:
        options.setdefault("names_only", not options.get("detail", False))
        options.setdefault("on_error", raise_unless_closed)
        return super().glob(os.fspath(path), maxdepth, **options)

    def expand_path(self, path: Paths, recursive: bool = False, maxdepth: int | None = None, assume_literal: bool = False, **options: Any) -> Any:
        if assume_literal:
            return super().expand_path(as_list(path), recursive, maxdepth, assume_literal, **options)
        return expand(self, path, recursive, maxdepth, **options)

    def du(self, path: Path, total: bool = True, maxdepth: int | None = None, withdirs: bool = False, **options: Any) -> Any:
        """The listings have the sizes, also that of a symlink that leads nowhere."""
        sizes = {name: info["size"] for name, info in self.find(path, maxdepth, withdirs, True, **options).items()}
        return sum(sizes.values()) if total else sizes

    def _type(self, path: Path) -> str | None:
        with unless_absent():
            return str(self.info(path)["type"])
        return None

    def exists(self, path: Path, **_: Any) -> bool:
        return self._type(path) is not None

    def isdir(self, path: Path) -> bool:
        return self._type(path) == "directory"

    def isfile(self, path: Path) -> bool:
        return self._type(path) == "file"

    def islink(self, path: Path) -> bool:
        with unless_absent():
            return self._client.is_link(self._path(path))
        return False

    def lexists(self, path: Path, **_: Any) -> bool:
        return self.islink(path) or self.exists(path)

    def created(self, path: Path) -> datetime:
        return datetime.fromtimestamp(self.info(path)["created"], UTC)

    def modified(self, path: Path) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)

    def open(self, *arguments: Any, **options: Any) -> Any:
        # fsspec hands this list on to `_open`, and may then put a text or compressing wrapper around the file.
        opened: list[File] = options.setdefault("opened", [])
        file = super().open(*arguments, **options)
        if opened[0].is_pending and opened[0] is not file:
            opened[0].adopt(file)

        # fsspec keeps each file with `autocommit=False`, also outside a transaction, so none would be freed.
        if not self._intrans and self._transaction is not None:
            self._transaction.files.clear()
        return file

    def _open(
        self, path: str, mode: str = "rb", block_size: int | None = None, autocommit: bool = True, permissions: int = 0o666, **options: Any
    ) -> File:
        access = Mode.parse(mode, autocommit, permissions)
        raw = RawFile(self._client.open(path, access), path, mode, access)
        file = File.over(self, raw, block_size if isinstance(block_size, int) and block_size > 0 else BUFFER_SIZE)
        options.get("opened", []).append(file)
        return file

    def cat_file(self, path: Path, start: int | None = None, end: int | None = None, **_: Any) -> bytes:
        return self._client.read_one(self._path(path), start, end)

    def cat_ranges(
        self, paths: Sequence[Path], starts: Offsets, ends: Offsets, max_gap: int | None = None, on_error: str = "return", **_: Any
    ) -> list[bytes | OSError]:
        """Reads many files or ranges at the same time."""
        if isinstance(paths, str):
            raise TypeError("paths must be a list")

        spans = zip(map(self._path, paths), for_each(starts, len(paths)), for_each(ends, len(paths)), strict=True)
        results = self._client.read(list(spans))
        for result in results:
            if isinstance(result, OSError) and on_error != "return":
                raise result
        return results

    def cat(
        self, path: Any, recursive: bool = False, on_error: str = "raise", start: int | None = None, end: int | None = None, **_: Any
    ) -> Any:
        """Reads the files of a list or a pattern at the same time."""
        is_single = isinstance(path, str | os.PathLike) and not is_pattern(self, path)
        if is_single and not (recursive and self.isdir(path)):
            return self.cat_file(path, start, end)

        paths = self.expand_path(path, recursive=recursive) if path else []
        results = dict(zip(paths, self.cat_ranges(paths, start, end), strict=True))
        if recursive:
            results = {name: result for name, result in results.items() if not isinstance(result, IsADirectoryError)}

        errors = {name: result for name, result in results.items() if isinstance(result, OSError)}
        if errors and on_error == "raise":
            raise next(iter(errors.values()))
        return results if on_error == "return" else {name: data for name, data in results.items() if name not in errors}

    def pipe_file(self, path: Path, value: "ReadableBuffer", mode: str = "overwrite", **_: Any) -> None:
        self.pipe({path: value}, mode=mode)

    def pipe(self, path: "Path | Mapping[Path, ReadableBuffer]", value: Any = None, mode: str = "overwrite", **_: Any) -> None:
        """Writes files at the same time. Each appears whole or not at all."""
        files = path if isinstance(path, Mapping) else {path: value}
        if not self._intrans:
            self._client.write([(self._path(name), memoryview(data).cast("B")) for name, data in files.items()], replace=mode != "create")
            return

        for name, data in files.items():
            with self.open(name, "xb" if mode == "create" else "wb") as file:
                file.write(data)

    def put(
        self, lpath: Paths, rpath: Paths, recursive: bool = False, callback: Callback = DEFAULT_CALLBACK, maxdepth: int | None = None, **options: Any
    ) -> None:
        """A symlink to a directory inside a tree stays a symlink."""
        sources, targets = pair_up(LocalFileSystem(), lpath, self, rpath, recursive, maxdepth)
        entered = {os.path.dirname(source) for source in sources}
        links = {source for source in sources if source not in entered and os.path.islink(source) and os.path.isdir(source)}
        copies = [pair for pair in zip(sources, targets, strict=True) if pair[0] not in links]
        super().put([source for source, _ in copies], [target for _, target in copies], recursive, callback, maxdepth, **options)

        for source, target in zip(sources, targets, strict=True):
            if source in links:
                if self.islink(target):
                    self.rm_file(target)
                self.symlink(os.readlink(source), target)

    def put_file(self, lpath: Path, rpath: Path, callback: Callback = DEFAULT_CALLBACK, mode: str = "overwrite", **_: Any) -> None:
        status = os.stat(lpath)
        if stat.S_ISDIR(status.st_mode):
            self._client.ensure_dir(self._path(rpath), status.st_mode & 0o777 | 0o700)
            return

        callback.set_size(status.st_size)
        if mode != "create" and not self._intrans:
            callback.absolute_update(self._client.upload(os.fspath(lpath), self._path(rpath)))
            return

        options = {"autocommit": False, "permissions": status.st_mode & 0o777}
        with open(lpath, "rb") as source, self.open(rpath, "xb" if mode == "create" else "wb", **options) as target:
            try:
                shutil.copyfileobj(source, target)
                if not self._intrans:
                    target.commit()
            except BaseException:
                target.discard()
                raise
        callback.absolute_update(status.st_size)

    def get(
        self, rpath: Paths, lpath: Paths, recursive: bool = False, callback: Callback = DEFAULT_CALLBACK, maxdepth: int | None = None, **options: Any
    ) -> None:
        sources, targets = pair_up(self, rpath, LocalFileSystem(), lpath, recursive, maxdepth)
        # fsspec checks only the targets that it has derived itself.
        if isinstance(lpath, str | os.PathLike):
            check_contained(make_path_posix(lpath), targets)
        super().get(sources, targets, recursive, callback, maxdepth, **options)

    def get_file(self, rpath: Path, lpath: Any = None, callback: Callback = DEFAULT_CALLBACK, outfile: Any = None, **_: Any) -> None:
        if outfile is not None or isfilelike(lpath):
            super().get_file(rpath, lpath, callback, outfile)
            return

        info = self.info(rpath)
        if info["type"] == "directory":
            os.makedirs(lpath, info["mode"] & 0o777 | 0o700, exist_ok=True)
            return

        callback.set_size(info["size"])
        os.makedirs(os.path.dirname(lpath) or ".", exist_ok=True)
        callback.absolute_update(self._client.download(self._path(rpath), os.fspath(lpath)))

    def copy(self, path1: Paths, path2: Paths, recursive: bool = False, maxdepth: int | None = None, on_error: Any = None, **options: Any) -> None:
        super().copy(*pair_up(self, path1, self, path2, recursive, maxdepth), recursive, maxdepth, on_error, **options)

    def cp_file(self, path1: Path, path2: Path, **_: Any) -> None:
        """Copies by reference, without moving data."""
        self._client.copy(self._path(path1), self._path(path2))

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **_: Any) -> None:
        """Renames, also a directory. As with mv(1), the sources go into a target that is a directory."""
        if maxdepth is not None:
            raise ValueError("mv moves whole directories, and takes no maxdepth")

        if isinstance(path1, list) and isinstance(path2, list):
            moves = list(zip(map(self._path, path1), map(self._path, path2), strict=True))
        else:
            sources = self._matches(path1)
            target = self._path(path2)
            goes_into = isinstance(path1, list) or len(sources) > 1 or stringify_path(path2).endswith("/")
            # A new link takes the place of an old one, as `latest` does.
            goes_into = goes_into or (sources != [target] and self.isdir(target) and not self.islink(target))
            moves = [(source, posixpath.join(target, posixpath.basename(source)) if goes_into else target) for source in sources]

        refuse_duplicates([target for _source, target in moves])
        for source, target in moves:
            self._client.rename(source, target)

    def rm_file(self, path: Path) -> None:
        self._client.remove(self._path(path), is_dir=False)

    def rmdir(self, path: Path) -> None:
        self._client.remove(self._path(path), is_dir=True)

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        """Removes a symlink itself, and never what it leads to."""
        if maxdepth is not None:
            raise ValueError("rm removes whole directories, and takes no maxdepth")

        remove: Callable[[str], None] = self._client.remove_all if recursive else self.rm_file
        removed: set[str] = set()
        # A directory sorts before what is in it, which is gone with it.
        for name in sorted(self._matches(path)):
            if removed.isdisjoint(ancestors(name)):
                remove(name)
                removed.add(name)

    def _matches(self, paths: Paths) -> list[str]:
        matches: list[str] = []
        for path in as_list(paths):
            name = self._path(path)
            if not os.fspath(path):
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            matches += (self._glob_without_links(path) if is_pattern(self, name) else []) or [name]
        return matches

    def _glob_without_links(self, pattern: Path) -> list[str]:
        """Omits what a wildcard reaches only through a symlink."""
        start = next(above for above in (*ancestors(self._path(pattern)), "/") if not has_magic(above))
        is_link = functools.cache(self.islink)

        def is_behind_link(name: str) -> bool:
            return any(len(above) > len(start) and is_link(above) for above in ancestors(posixpath.dirname(name)))

        return [name for name in self.glob(pattern) if not is_behind_link(name)]

    def mkdir(self, path: Path, create_parents: bool = True, mode: int = 0o777, **_: Any) -> None:
        self._client.mkdir(self._path(path), mode, create_parents)

    def makedirs(self, path: Path, exist_ok: bool = False) -> None:
        if exist_ok:
            self._client.ensure_dir(self._path(path), 0o777)
        else:
            self.mkdir(path)

    def touch(self, path: Path, truncate: bool = True, **_: Any) -> None:
        if truncate or not self.exists(path):
            self.open(path, "wb" if truncate else "ab").close()
        else:
            self._client.set_times_to_now(self._path(path))

    def chmod(self, path: Path, mode: int) -> None:
        self._client.chmod(self._path(path), mode)

    def symlink(self, target: Path, path: Path) -> None:
        """Creates a symlink at `path`. A relative target works on every mount too."""
        text = os.fspath(target)
        self._client.symlink(self._path(text) if text.startswith("dfs://") else text, self._path(path))

    def readlink(self, path: Path) -> str:
        return self._client.read_link(self._path(path))

    def create_snapshot(self, path: Path, name: str) -> str:
        """Takes a snapshot of a directory, and returns the path under which it is read."""
        self._client.create_snapshot(self._path(path), name)
        return self._snapshot_path(path, name)

    def delete_snapshot(self, path: Path, name: str) -> None:
        self._client.delete_snapshot(self._path(path), name)

    def snapshots(self, path: Path) -> list[Snapshot]:
        """Those of a directory, oldest first."""
        found = self._client.snapshots(self._path(path))
        return [Snapshot(name, self._snapshot_path(path, name), datetime.fromtimestamp(time, UTC)) for name, time in found]

    def _snapshot_path(self, path: Path, name: str) -> str:
        return posixpath.join(self._path(path), ".snapshots", name)

    def watch(self, path: Path, position: str | None = None) -> Watch:
        """The changes below a directory: those after `position`, or else from now on."""
        return Watch(self._client.watch(self._path(path), position))


@contextlib.contextmanager
def unless_absent() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise_unless_absent(error)


def raise_unless_absent(error: OSError) -> None:
    if error.errno not in ABSENT:
        raise error


def raise_unless_closed(error: OSError) -> None:
    """As in a shell, a pattern matches nothing in a directory that the user may not list."""
    if not isinstance(error, PermissionError):
        raise_unless_absent(error)


def for_each(offsets: Offsets, count: int) -> Sequence[int | None]:
    return [offsets] * count if offsets is None or isinstance(offsets, int) else offsets


def ancestors(path: str) -> Iterator[str]:
    """The path itself, and the directories above it."""
    while path != "/":
        yield path
        path = posixpath.dirname(path)
