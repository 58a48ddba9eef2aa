"""The changes below a directory, from all machines."""

from collections.abc import Iterator
from datetime import timedelta
from typing import NamedTuple

from . import _native


class Change(NamedTuple):
    """`op` is create, write, attributes, rename, exchange, remove or missed, as in `dfs watch`."""

    op: str
    path: str
    new_path: str | None
    is_dir: bool
    time: float
    position: str


class Watch(Iterator[Change]):
    """Yields each change once. It ends when it is garbage-collected."""

    def __init__(self, handle: _native.Watch) -> None:
        self._handle = handle

    @property
    def position(self) -> str:
        """Where a later watch resumes."""
        return self._handle.position()

    def poll(self, timeout: float | None = None) -> Change | None:
        """The next change, or None if there is none within `timeout` seconds."""
        fields = self._handle.next(None if timeout is None else timedelta(seconds=timeout))
        return None if fields is None else Change(*fields)

    def __next__(self) -> Change:
        change = self.poll()
        if change is None:
            raise StopIteration
        return change
