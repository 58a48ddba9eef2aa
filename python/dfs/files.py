"""Open files: Python's buffered files over the library's positional reads and writes."""

import contextlib
import errno
import io
import os
import weakref
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from . import _lifecycle, _native

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

    from .filesystem import DfsFileSystem

# It only saves calls for small reads and writes. The library does the readahead.
BUFFER_SIZE = 64 << 10
MODES = {f"{letter}{plus}" for letter in "rwxa" for plus in ("", "+")}


@dataclass(frozen=True)
class Mode:
    reads: bool
    writes: bool
    appends: bool
    creates: bool
    truncates: bool
    is_exclusive: bool
    is_unseen: bool
    permissions: int

    @classmethod
    def parse(cls, text: str, autocommit: bool, permissions: int) -> "Mode":
        letters = text.replace("b", "", 1)
        if letters not in MODES:
            raise ValueError(f"invalid mode: {text!r}")
        if not autocommit and letters in ("r+", "a", "a+"):
            raise ValueError(f"the mode {text!r} changes a file in place, so it cannot wait for a commit")

        return cls(
            reads="r" in letters or "+" in letters,
            writes=letters != "r",
            appends="a" in letters,
            creates="r" not in letters,
            truncates="w" in letters,
            is_exclusive="x" in letters,
            is_unseen=not autocommit and letters != "r",
            permissions=permissions,
        )


class RawFile(io.RawIOBase):
    def __init__(self, handle: _native.File, path: str, mode: str, access: Mode) -> None:
        self.handle = handle
        # Not `name`: libraries take that for a path of this machine, and open it themselves.
        self.path = path
        self.mode = mode
        self.access = access
        self.position = handle.size() if access.appends else 0

    def readable(self) -> bool:
        return self.access.reads

    def writable(self) -> bool:
        return self.access.writes

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self.position

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        if whence == os.SEEK_CUR:
            offset += self.position
        elif whence == os.SEEK_END:
            offset += self.handle.size()
        elif whence != os.SEEK_SET:
            raise ValueError(f"whence {whence} is not supported")

        if offset < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL), self.path)
        self.position = offset
        return offset

    def readinto(self, buffer: "WriteableBuffer", /) -> int:
        count = self.handle.read_into(self.position, memoryview(buffer).cast("B"))
        self.position += count
        return count

    def readall(self) -> bytes:
        data = self.handle.read_to_end(self.position)
        self.position += len(data)
        return data

    def write(self, data: "ReadableBuffer", /) -> int:
        view = memoryview(data).cast("B")
        with self.storing():
            self.position = self.handle.write(self.position, view)
        return len(view)

    def truncate(self, size: int | None = None, /) -> int:
        size = self.position if size is None else size
        self.handle.truncate(size)
        return size

    def close(self) -> None:
        if self.closed:
            return

        super().close()
        # An unseen file exists only while the library has it open.
        if self.access.is_unseen:
            self.sync()
        else:
            self.handle.close(syncs=True)

    def sync(self) -> None:
        with self.storing():
            self.handle.sync()

    @contextlib.contextmanager
    def storing(self) -> Iterator[None]:
        """An error is reported once. So an unseen file that may lack data is dropped, and its commit fails."""
        try:
            yield
        except BaseException as error:
            # An interrupted append may have succeeded, and the buffer above would repeat it.
            if self.access.is_unseen or (self.access.appends and not isinstance(error, OSError)):
                self.handle.close(syncs=False)
                io.RawIOBase.close(self)
            raise


class File(io.BufferedIOBase):
    """What `DfsFileSystem.open` returns in a binary mode. When `close` returns, the data is durable."""

    fs: "DfsFileSystem"
    raw: RawFile
    is_pending: bool
    # The text or compressing file around a pending one.
    wrapper: "weakref.ref[io.IOBase] | None" = None

    @staticmethod
    def over(fs: "DfsFileSystem", raw: RawFile, buffer_size: int) -> "File":
        file: File
        if not raw.writable():
            file = Reader(raw, buffer_size)
        elif raw.readable():
            file = Editor(raw, buffer_size)
        else:
            file = Writer(raw, buffer_size)

        file.fs = fs
        file.is_pending = raw.access.is_unseen
        if raw.writable():
            _lifecycle.writers.add(file)
        return file

    @property
    def path(self) -> str:
        return self.raw.path

    @property
    def size(self) -> int:
        return self.raw.handle.size()

    def sync(self) -> None:
        """Waits until all that was written is durable, as `os.fsync` does."""
        self.flush()
        self.raw.sync()

    def adopt(self, wrapper: Any) -> None:
        """Lets a wrapper commit and discard too. It holds data until it is closed."""
        self.wrapper = weakref.ref(wrapper)
        wrapper.commit = self.commit
        wrapper.discard = self.discard

    def close_wrapper(self) -> None:
        wrapper = self.wrapper() if self.wrapper else None
        if wrapper is not None:
            wrapper.close()

    def commit(self) -> None:
        """Closes the file. If it was opened with `autocommit=False`, it now appears under its name."""
        self.close_wrapper()
        self.close()
        if self.is_pending:
            self.raw.handle.publish()
            self.is_pending = False
            self.raw.handle.close(syncs=True)

    def discard(self) -> None:
        """Drops a file that was opened with `autocommit=False` and is not committed."""
        if self.is_pending:
            self.abandon()
            # It may still try to write.
            with contextlib.suppress(ValueError):
                self.close_wrapper()

    def abandon(self) -> None:
        """Closes the file without writing its buffer."""
        self.is_pending = False
        self.raw.handle.close(syncs=False)
        io.RawIOBase.close(self.raw)


class Reader(io.BufferedReader, File):
    raw: RawFile

    def __reduce_ex__(self, _protocol: object) -> tuple[Any, ...]:
        return reopen, (self.fs, self.path, self.tell())


class Writer(io.BufferedWriter, File):
    raw: RawFile


class Editor(io.BufferedRandom, File):
    raw: RawFile


def reopen(fs: "DfsFileSystem", path: str, position: int) -> File:
    file: File = fs.open(path, "rb")
    file.seek(position)
    return file
