"""A real Kubernetes of one node, inside a sandbox."""

import json
import os
import re
import subprocess
from pathlib import Path

from harness.basics import need, run, wait_for

from . import images

NAMESPACES = ["--mount", "--ipc", "--cgroup", "--pid", "--fork", "--kill-child", "--mount-proc"]


def kubectl(*arguments, **more):
    return run("kubectl", *arguments, **more).stdout.strip()


def get(*arguments):
    return json.loads(kubectl("get", "-o", "json", *arguments))


def create(kind, name, spec):
    manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
    kubectl("create", "-f", "-", input=json.dumps(manifest))


def own_cgroup():
    top = run("findmnt", "-nt", "cgroup2", "-o", "TARGET").stdout.split()[0]
    return Path(top + re.search(r"(?m)^0::(.*)", Path("/proc/self/cgroup").read_text())[1])


class Node:
    def __init__(self, sandbox):
        need("kubelet", "kube-apiserver", "kubectl", "helm", "etcd", "coredns")
        need("containerd", "runc", "iptables", "busybox", "/usr/lib/cni/bridge")
        self.sandbox = sandbox
        self.dir = sandbox.work / "node"
        self.kubelet_dir = self.dir / "lib/kubelet"
        images.write_archive(self.dir / "images.tar")

        # These could name the caller's own Kubernetes.
        for name in [name for name in os.environ if name.startswith(("HELM_", "KUBE"))]:
            del os.environ[name]
        os.environ.update(KUBECONFIG=str(self.dir / "kubeconfig"), HOME=str(self.dir))

        self.cgroup = own_cgroup() / sandbox.work.name
        self.cgroup.mkdir()
        sandbox.cleanup.callback(self.stop)
        sandbox.log_directories.append(self.dir / "log/pods")
        self.start()

    def start(self):
        enter = ["sh", "-c", 'echo $$ >"$0" && exec "$@"', self.cgroup / "cgroup.procs"]
        command = [*enter, "unshare", *NAMESPACES, Path(__file__).with_name("node.sh"), self.sandbox.logs]
        log = self.sandbox.logs / "node.log"
        with log.open("w") as output:
            self.process = subprocess.Popen(command, cwd=self.dir, stdout=output, stderr=output)

        wait_for("Kubernetes runs", lambda: (self.dir / "ready").exists() or self.process.poll(), 600)
        assert self.process.poll() is None, log.read_text()

    def stop(self):
        (self.cgroup / "cgroup.kill").write_text("1")
        wait_for("Kubernetes has ended", lambda: "populated 0" in (self.cgroup / "cgroup.events").read_text())
        run("find", self.cgroup, "-depth", "-type", "d", "-delete")

    def pids(self, pattern):
        """This node's processes whose command line matches."""
        matching = set(run("pgrep", "-f", pattern, check=False).stdout.split())
        # The cgroup of a container may vanish meanwhile.
        own = run("find", self.cgroup, "-name", "cgroup.procs", "-exec", "cat", "{}", "+", check=False)
        return {int(pid) for pid in matching.intersection(own.stdout.split())}

    def add_disks(self, count):
        """Empty volumes for claims without a class."""
        anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        for number in range(count):
            path = self.dir / f"disk-{number}"
            path.mkdir()
            spec = {
                "capacity": {"storage": "100Gi"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": str(path)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}},
            }
            create("PersistentVolume", path.name, spec)
