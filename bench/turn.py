"""One round of a suite on one system."""

import contextlib
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from .options import Options
from .processes import ORDINARY, ROOT, User
from .shell import Shell
from .systems.system import System
from .table import Figure, Results, Round


@dataclass
class Turn:
    options: Options
    system: System
    number: int
    # What the suite has prepared, on the local disk.
    inputs: Path
    figures: Round = field(default_factory=dict)

    @property
    def user(self) -> User:
        """Who works, unless a suite compares users."""
        return ORDINARY if self.options.profile == "installed" else ROOT

    def record(self, name: str, value: float, unit: str) -> None:
        self.figures[name] = Figure(value, unit)

    @contextlib.contextmanager
    def attempt(self, name: str) -> Iterator[None]:
        """A row that fails must not hide the others."""
        try:
            yield
        except Exception as error:
            print(f"bench: {name}: {error}", file=sys.stderr, flush=True)
            self.figures[name] = Figure(None)

    def make_home(self, name: str) -> str:
        """Makes a directory for `user`, and returns its name in the root."""
        home = f"{name}.{self.number}"
        mount = self.system.mount("first" if self.user == ROOT else "admin")
        Shell(ROOT, mount.path)(f"install -d -o {self.user.id} -g {self.user.id} {home}")
        return home


@dataclass(frozen=True)
class Suite:
    measure: Callable[[Turn], None]
    report: Callable[[Results], str]
    # Writes the inputs, once for all turns.
    prepare: Callable[[Options, Path], None] = lambda options, inputs: None
    # The programs that it runs, and their Debian packages.
    packages: dict[str, str] = field(default_factory=dict)
    # The rows that --rows chooses from.
    rows: tuple[str, ...] = ()
    rounds: int = 3
    # It stores so much that each round needs a new cluster.
    needs_new_cluster: bool = False
    # Machines that only store data. 0: the masters' machines store it.
    storage_machines: int = 0
