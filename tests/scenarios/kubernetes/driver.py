"""The driver's three roles on one node, as the chart runs them. A session of processes stands for a container."""

import contextlib
import json
import os
import signal
import subprocess
from pathlib import Path

from harness.basics import has_ended, run, wait_for
from harness.local import LocalCluster

from .csi import Client, capability


class Driver:
    def __init__(self, sandbox, settings=None):
        sandbox.private_mounts()
        # The control sockets are named after device numbers, which concurrent tests reuse.
        run("mount", "-t", "tmpfs", "none", "/run")
        self.work = sandbox.work
        self.logs = sandbox.logs
        self.cluster = LocalCluster(sandbox, settings).up()
        self.processes = {}
        self.controller = self.start_controller()

        self.credential = self.work / "node.credential"
        rule = ("--path", "/kubernetes/credentials", "--read-only")
        self.controller.call("ListVolumes")
        self.cluster.dfs("access", "create", "nodes", *rule, "--out", self.credential)
        self.node = self.start_plugin()
        self.start_mounter("mounter")

    def start(self, name, *arguments, has_admin=False, variables=None):
        env = os.environ | (variables or {}) | ({} if has_admin else {"DFS_CREDENTIAL": "", "XDG_CONFIG_HOME": "/nowhere"})
        with (self.logs / f"{name}.log").open("a") as log:
            self.processes[name] = subprocess.Popen(["dfs-csi", *arguments], stderr=log, env=env, start_new_session=True)

    def serve(self, name, *arguments, **more):
        socket = self.work / f"{name}.sock"
        self.start(name, "--endpoint", f"unix://{socket}", *arguments, **more)
        return Client(socket).wait_ready()

    def start_controller(self):
        return self.serve("controller", "--role", "controller", has_admin=True)

    def start_plugin(self):
        return self.serve("plugin", "--role", "node", "--use-mounter", "--credential", self.credential)

    def start_mounter(self, name):
        ready = self.work / f"{name}.ready"
        self.start(name, "mounter", "--ready-file", ready)
        wait_for(f"{name} is ready", ready.exists)

    def members(self, name, *selection):
        return [int(pid) for pid in run("pgrep", "-s", self.processes[name].pid, *selection, check=False).stdout.split()]

    def kill(self, name):
        self.processes[name].kill()
        self.processes[name].wait()
        pids = self.members(name)
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        wait_for(f"{name} has ended", lambda: all(map(has_ended, pids)))

    def staging(self, volume):
        return self.work / f"staging-{volume}"

    def staged_credential(self, volume):
        orders = Path("/run/dfs-csi").glob("*/mount-1.json")
        [order] = [order for order in orders if json.loads(order.read_text())["volume"] == volume]
        return order.with_name("credential").read_text()

    def publish(self, volume, pod="pod", use=None, read_only=False, node=None, **staging):
        """Returns the directory that the pod sees."""
        target = self.work / f"{volume}-{pod}"
        common = {"volume": volume, "staging": self.staging(volume), "capability": use or capability()}
        (node or self.node).call("NodeStageVolume", **common, **staging)
        (node or self.node).call("NodePublishVolume", **common, target=target, read_only=read_only)
        return target

    def unpublish(self, volume, *targets):
        for target in targets:
            self.node.call("NodeUnpublishVolume", volume=volume, path=target)
        self.node.call("NodeUnstageVolume", volume=volume, path=self.staging(volume))

    def delete(self, volume):
        self.controller.call("DeleteVolume", volume=volume)
        wait_for("its files are removed", lambda: not (self.cluster.top / "kubernetes/deleting" / volume).exists())
