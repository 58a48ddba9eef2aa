"""What a workload can ask of any system."""

import os
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar

from harness.basics import mounted, run, wait_for

from ..processes import Failure, drop_caches
from .site import Machine, Site

COPIES = 3


class Mount:
    """A client that runs in the foreground."""

    def __init__(self, machine: Machine, path: Path, command: Sequence[object], environment: dict[str, str]) -> None:
        self.machine = machine
        self.path = path
        self.command = command
        self.environment = environment
        self.start()

    def start(self) -> None:
        def is_mounted() -> bool:
            if self.process.poll():
                raise Failure(f"{self.command[0]} exited with {self.process.returncode}")
            return bool(mounted(self.path))

        self.process = self.machine.start(self.path.name, *self.command, env=self.environment)
        wait_for(f"{self.path} is mounted", is_mounted)

    def stop(self) -> None:
        # ceph-fuse may unmount its path again as it ends, so no new client may start before.
        run("umount", "--internal-only", self.path)
        self.process.wait(120)

    def forget(self) -> None:
        """Empties the caches of the client and of the kernel."""
        self.stop()
        os.sync()
        self.start()
        drop_caches()


class System(ABC):
    # The programs that it runs, and their Debian packages.
    packages: ClassVar[dict[str, str]] = {}
    # Whether a second client can mount the same files.
    is_shared = True

    def __init__(self, site: Site) -> None:
        self.site = site
        self.environment = dict(os.environ)
        self.mounts: dict[str, Mount] = {}

    @abstractmethod
    def start(self) -> None:
        """Returns when new files get all their copies."""

    @abstractmethod
    def client(self, machine: Machine, path: Path, options: Sequence[str]) -> Sequence[object]:
        """The command that mounts. Only dfs takes the options."""

    def mount(self, name: str, *options: str) -> Mount:
        """The mount on the machine of this name. The first call makes both."""
        if name not in self.mounts:
            machine = self.site.machine(name)
            path = self.site.folder(f"mnt/{name}")
            self.mounts[name] = Mount(machine, path, self.client(machine, path, options), self.environment)
        return self.mounts[name]

    def servers(self) -> list[Machine]:
        return [self.site.machine(f"server-{number}") for number in range(1, COPIES + 1)]

    def storage(self) -> list[Machine]:
        return [self.site.machine(f"storage-{number}") for number in range(self.site.storage_machines)] or self.servers()
