"""Where the clone is, and where the runner keeps what outlives a clone."""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "dfs"
# Cargo builds this copy of the clone, and nothing else, in this target directory.
SOURCE = CACHE / "source"
TARGET = CACHE / "target"
