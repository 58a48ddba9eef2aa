"""The dfs file system without a mount. `fsspec.filesystem("dfs")` and `dfs:///path` lead here."""

from .files import File
from .filesystem import DfsFileSystem, Snapshot
from .watch import Change, Watch

__all__ = ["Change", "DfsFileSystem", "File", "Snapshot", "Watch"]
