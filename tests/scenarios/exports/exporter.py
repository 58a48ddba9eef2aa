"""A cluster with two mounts, one of which a server exports."""

import contextlib
import os
import signal
import socket

from harness.basics import PATIENCE, ROOT, run
from harness.calls import can_lock
from harness.loopback import Cluster


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Exporter:
    """`share` is the exported directory, and `other` is the same one on the second mount.

    A subclass names its `example` file, its `port` and its `state` directories, and has a `command`.
    """

    def __init__(self, sandbox):
        # The server must find neither this machine's state nor its sockets, such as that of D-Bus.
        sandbox.private_mounts()
        for directory in ("/run", *self.state):
            run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", directory)

        self.work = sandbox.work
        self.cleanup = sandbox.cleanup
        self.cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1, "session_ttl_s": 7}).up()
        self.other = self.cluster.mount("other") / "share"
        self.other.mkdir()
        self.other.chmod(0o777)
        self.point = self.mount()
        self.share = self.point / "share"
        # The server cannot close its files once the cluster is gone.
        self.cleanup.callback(self.kill_server)

        self.config = self.work / self.example
        text = (ROOT / "deploy" / self.example).read_text()
        self.config.write_text(text.replace("/mnt/dfs", str(self.point)).replace("192.0.2.0/24", "127.0.0.1"))

    def put(self, name, data):
        """Writes a file that everybody may change, through the other mount."""
        path = self.other / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
        path.chmod(0o666)
        return path

    def master_requests(self):
        return self.cluster.metric("exported", "dfs_mount_master_requests_total")

    def start_server(self):
        self.cluster.spawn("server", self.command())
        self.cluster.wait_for("the server listens", lambda: is_listening(self.port))
        return self

    def kill_server(self):
        if "server" not in self.cluster.processes:
            return
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.cluster.processes["server"].pid, signal.SIGKILL)
        self.cluster.kill("server")
        self.cluster.wait_for("the port is free", lambda: not is_listening(self.port))

    def restart_server(self):
        self.kill_server()
        self.start_server()

    def mount(self):
        return self.cluster.mount("exported", options="hard,recover,flush_on_close,snapshot_times")

    def unmount(self):
        self.cluster.stop("exported")

    def mount_again(self):
        """Stops the server and the mount, and starts both with another device number."""
        device = self.point.stat().st_dev
        self.kill_server()
        # This descriptor keeps the old number in use.
        self.cleanup.callback(os.close, os.open(self.point, os.O_PATH))
        self.unmount()
        assert self.mount().stat().st_dev != device
        self.start_server()

    def take_over(self):
        self.cluster.take_over("exported")

    def take_lock_away(self, name):
        """Stops the exported mount until the other one has had a lock on a file."""
        mount = self.cluster.processes["exported"]
        self.cluster.freeze("exported")
        self.cluster.wait_for("the lock is free", lambda: can_lock(self.other / name, "fcntl"))
        mount.send_signal(signal.SIGCONT)
        self.cluster.wait_logged("exported", "a lock was lost")

    def crash_mount(self):
        old = self.cluster.processes.pop("exported")
        old.kill()
        old.wait(PATIENCE)
        # As systemd does. The next call waits for the new process.
        self.cluster.spawn("exported", old.args)
        run("stat", "--file-system", self.point)
