"""Other file systems, with their default settings. Their programs come from PATH."""

import json
import re
import uuid
from collections.abc import Callable, Sequence
from pathlib import Path

from harness.basics import wait_for

from ..processes import Failure, drop_caches
from .site import Machine, Site
from .system import COPIES, Mount, System


def wait_for_copies(mount: Mount, count: Callable[[], int]) -> None:
    """Writes the file `probe` until it gets all its copies."""

    def has_all() -> bool:
        mount.machine.run("sh", "-c", 'rm -f "$0"; echo x >"$0"', mount.path / "probe", check=False)
        return count() == COPIES

    wait_for(f"a file gets {COPIES} copies", has_all)
    mount.machine.run("rm", mount.path / "probe")


class MooseFs(System):
    """One master, and a chunk server on each storage machine. Unlike dfs, it neither encrypts nor syncs its disks."""

    packages = {"mfsmaster": "moosefs-master", "mfschunkserver": "moosefs-chunkserver", "mfsmount": "moosefs-client"}

    def start(self) -> None:
        self.master = self.servers()[0]
        home = self.site.folder("master")
        (home / "metadata.mfs").write_text("MFSM NEW")
        (home / "exports").write_text("* / rw,alldirs,admin,maproot=0\n")
        (home / "topology").touch()
        self._serve(self.master, "mfsmaster", home, EXPORTS_FILENAME=home / "exports", TOPOLOGY_FILENAME=home / "topology")
        wait_for("the master listens", lambda: self.master.is_listening(9421))

        for number, machine in enumerate(self.storage()):
            home = self.site.folder(f"chunkserver-{number}")
            (home / "disks").write_text(f"{self.site.folder(f'chunks-{number}')}\n")
            network = {"MASTER_HOST": self.master.address, "BIND_HOST": machine.address, "CSSERV_LISTEN_PORT": 9431 + number}
            self._serve(machine, "mfschunkserver", home, HDD_CONF_FILENAME=home / "disks", **network)

        mount = self.mount("admin")
        # Version 4 has storage classes instead of goals.
        policy = ["mfssetgoal", COPIES] if self._major_version() < 4 else ["mfssetsclass", f"{COPIES}CP"]
        mount.machine.run(*policy, mount.path)

        def copies() -> int:
            return mount.machine.run("mfsfileinfo", mount.path / "probe", check=False).count("10.77.0.")

        wait_for_copies(mount, copies)

    def client(self, machine: Machine, path: Path, options: Sequence[str]) -> Sequence[object]:
        return ["mfsmount", "-f", "-H", self.master.address, path]

    def _major_version(self) -> int:
        return int(re.findall(r"(\d+)\.\d+\.\d+", self.master.run("mfsmaster", "-v"))[0])

    def _serve(self, machine: Machine, program: str, home: Path, **settings: object) -> None:
        settings |= {"WORKING_USER": "root", "WORKING_GROUP": "root", "DATA_PATH": home}
        (home / "settings").write_text("".join(f"{key} = {value}\n" for key, value in settings.items()))
        machine.start(home.name, program, "-f", "-c", home / "settings")


class GlusterFs(System):
    """A replicated volume of three bricks, on one server."""

    packages = {"glusterd": "glusterfs-server", "glusterfs": "glusterfs-client"}

    def start(self) -> None:
        self.server = self.servers()[0]
        socket = self.site.directory / "glusterd.sock"
        options = {
            "working-directory": self.site.folder("state"),
            "run-directory": self.site.folder("run"),
            "glusterd-sockfile": socket,
            "transport-type": "socket",
            "transport.socket.listen-port": 24007,
            "transport.address-family": "inet",
        }
        lines = ["volume management", "type mgmt/glusterd", *(f"option {key} {value}" for key, value in options.items()), "end-volume"]
        config = self.site.directory / "glusterd.vol"
        config.write_text("\n".join(lines) + "\n")

        self.server.start("glusterd", "glusterd", "--no-daemon", "--volfile", config, "--log-file=-")
        gluster = ["gluster", "--mode=script", f"--glusterd-sock={socket}"]
        wait_for("glusterd answers", lambda: "localhost" in self.server.run(*gluster, "pool", "list", check=False))

        bricks = [self.site.folder(f"brick-{number}") for number in range(COPIES)]
        addresses = [f"{self.server.address}:{brick}" for brick in bricks]
        self.server.run(*gluster, "volume", "create", "bench", "replica", COPIES, *addresses, "force")
        self.server.run(*gluster, "volume", "start", "bench")

        def copies() -> int:
            return sum(probe.read_text() == "x\n" for brick in bricks for probe in brick.glob("probe"))

        wait_for_copies(self.mount("admin"), copies)

    def client(self, machine: Machine, path: Path, options: Sequence[str]) -> Sequence[object]:
        # It evaluates ACLs only on request, and then caches less. A site with one machine has no rows with ACLs.
        acl = ["--acl"] if self.site.switch else []
        return ["glusterfs", "--no-daemon", *acl, f"--volfile-server={self.server.address}", "--volfile-id=bench", "--log-file=-", path]


class CephFs(System):
    """A monitor, a manager, a metadata server and three OSDs with BlueStore in sparse files, on one server."""

    packages = {f"ceph-{name}": f"ceph-{name}" for name in ("mon", "mgr", "osd", "mds", "fuse")} | {"ceph": "ceph-common"}

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self.server = self.servers()[0]
        self.config = site.directory / "ceph.conf"
        self.keyring = site.directory / "keyring"

    def start(self) -> None:
        self._write_settings()
        self._write_keys()

        self._daemon("mon", "a", "--mkfs", "--keyring", self.keyring)
        self._daemon("mon", "a")
        self._ceph("auth", "import", "-i", self.keyring)
        self._daemon("mgr", "a")
        for number in range(COPIES):
            name = uuid.uuid4()
            self._ceph("osd", "new", name)
            self._daemon("osd", number, "--mkfs", "--osd-uuid", name)
            self._daemon("osd", number)
        wait_for("the OSDs are up", lambda: json.loads(self._ceph("osd", "stat"))["num_up_osds"] == COPIES)

        self._ceph("osd", "pool", "create", "metadata", 16)
        self._ceph("osd", "pool", "create", "data", 32)
        self._ceph("fs", "new", "bench", "metadata", "data")
        self._daemon("mds", "a")
        wait_for("the metadata server is active", lambda: "up:active" in self._ceph("mds", "stat"))
        wait_for(f"everything has {COPIES} copies", self._is_clean, seconds=180)

    def client(self, machine: Machine, path: Path, options: Sequence[str]) -> Sequence[object]:
        # As with GlusterFS, only the rows of a site with several machines need ACLs.
        acl = ["--client_acl_type=posix_acl", "--fuse_default_permissions=false"] if self.site.switch else []
        return ["ceph-fuse", "-f", "-c", self.config, "--id", "admin", *acl, path]

    def _ceph(self, *arguments: object) -> str:
        return self.server.run("ceph", "-c", self.config, "--connect-timeout", 60, "--format", "json", *arguments)

    def _daemon(self, role: str, name: object, *options: object) -> None:
        """It returns when the daemon has gone to the background."""
        self.site.folder(f"{role}.{name}")
        if self.server.start(f"start-{role}", f"ceph-{role}", "-c", self.config, "-i", name, *options).wait(120):
            raise Failure(f"ceph-{role} did not start")

    def _is_clean(self) -> bool:
        summary = json.loads(self._ceph("pg", "stat"))["pg_summary"]
        states = {state["name"] for state in summary["num_pg_by_state"]}
        return bool(summary["num_pgs"] > 1 and states == {"active+clean"})

    def _write_settings(self) -> None:
        address = self.server.address
        run = self.site.folder("run")
        settings = {
            "fsid": uuid.uuid4(),
            "mon_host": f"[v2:{address}:3300,v1:{address}:6789]",
            # All copies are on one machine.
            "osd_crush_chooseleaf_type": 0,
            "osd_pool_default_size": COPIES,
            "bluestore_block_size": 20 << 30,
            "keyring": self.keyring,
            "run_dir": run,
            "admin_socket": run / "$name.$pid.asok",
            "pid_file": run / "$name.$pid.pid",
            "log_file": self.site.logs / "$name.log",
            "mon_cluster_log_file": self.site.logs / "cluster.log",
            "crash_dir": self.site.folder("crash"),
        }
        roles = ("mon", "mgr", "osd", "mds")
        settings |= {f"{role}_data": self.site.directory / f"{role}.$id" for role in roles}

        lines = ["[global]", *(f"{key} = {value}" for key, value in settings.items())]
        lines += [f"[{role}]\npublic_addr = {address}" for role in roles]
        self.config.write_text("\n".join(lines) + "\n")

    def _write_keys(self) -> None:
        """One key ring, in which everybody may do everything."""
        self.server.run("ceph-authtool", "--create-keyring", self.keyring)
        rights = [word for role in ("mon", "mgr", "osd", "mds") for word in ("--cap", role, "allow *")]
        for name in ("mon.", "client.admin", "mgr.a", "mds.a", *(f"osd.{number}" for number in range(COPIES))):
            self.server.run("ceph-authtool", self.keyring, "--gen-key", "-n", name, *rights)


class Memory(Mount):
    def forget(self) -> None:
        """Its files last only as long as its process."""
        drop_caches()


class Ceiling(System):
    """An in-memory file system, as an upper bound. Its program takes the mount point."""

    is_shared = False

    def __init__(self, site: Site, program: Path) -> None:
        super().__init__(site)
        self.program = program

    def start(self) -> None:
        machine = self.site.machine("client")
        path = self.site.folder("mnt/memory")
        self.only = Memory(machine, path, self.client(machine, path, ()), self.environment)

    def client(self, machine: Machine, path: Path, options: Sequence[str]) -> Sequence[object]:
        return [self.program, path]

    def mount(self, name: str, *options: str) -> Mount:
        return self.only


PEERS: dict[str, type[System]] = {"moosefs": MooseFs, "glusterfs": GlusterFs, "cephfs": CephFs}
