"""A release of the chart, and the work of the sidecars that stand idle in it."""

import subprocess
import sys

from harness.basics import MIB, ROOT, run, wait_for

from .csi import Client
from .images import ALIVE, IDLE
from .node import create, get, kubectl

CHART = ROOT / "deploy/helm/dfs"
IMAGES = ["image.tag=old", f"sidecars.livenessprobe={ALIVE}"]
IMAGES += [f"sidecars.{name}={IDLE}" for name in ("provisioner", "resizer", "snapshotter", "registrar")]


def sh(pod, script, **more):
    return kubectl("exec", pod, "--", "bash", "-euo", "pipefail", "-c", script, **more)


def try_sh(pod, script):
    return run("kubectl", "exec", pod, "--", "bash", "-c", script, check=False)


def start_pod(name, claim, **security):
    """It has the volume at /data."""
    spec = {
        "containers": [
            {"name": "idle", "image": IDLE, "volumeMounts": [{"name": "data", "mountPath": "/data"}]}
        ],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
        "securityContext": security,
        "restartPolicy": "Never",
    }
    create("Pod", name, spec)
    kubectl("wait", "--for=condition=Ready", f"pod/{name}", "--timeout=180s")
    return name


class Release:
    """It has a namespace and a StorageClass of its name."""

    def __init__(self, node, name, *values):
        self.node = node
        self.name = name
        self.driver = f"csi.{name}"
        self.values = [*IMAGES, f"driver.name={self.driver}", f"storageClass.name={name}", *values]
        self.registrar = None
        kubectl("create", "namespace", name)

    def kubectl(self, *arguments, **more):
        return kubectl("-n", self.name, *arguments, **more)

    def helm(self, verb, *arguments, timeout="10m", check=True):
        command = ["helm", verb, "-n", self.name, self.name, f"--timeout={timeout}", *arguments]
        return run(*command, timeout=1500, check=check)

    def dfs(self, *arguments, **more):
        return self.kubectl("exec", f"deploy/{self.name}-toolbox", "--", "dfs", *arguments, **more)

    def pods(self, *components):
        selector = f"app.kubernetes.io/component in ({','.join(components)})"
        return get("-n", self.name, "pods", "-l", selector)["items"]

    def install(self):
        self.helm("install", CHART, "--wait", "--set", ",".join(self.values))
        self.register()
        return self

    def upgrade(self, values, *options, **more):
        return self.helm("upgrade", CHART, "--reuse-values", "--set", values, *options, **more)

    def uninstall(self):
        self.helm("uninstall", "--wait")
        wait_for("its pods have ended", lambda: not get("-n", self.name, "pods")["items"])
        self.registrar.kill()
        self.registrar.wait()

    def register(self):
        """With the path that the chart gives to the registrar."""
        containers = {one["name"]: one for one in self.pods("node")[0]["spec"]["containers"]}
        endpoint = dict(word.split("=") for word in containers["registrar"]["args"])[
            "--kubelet-registration-path"
        ]
        socket = self.node.kubelet_dir / f"plugins_registry/{self.name}.sock"

        command = [sys.executable, "-m", f"{__package__}.registrar", socket, self.driver, endpoint]
        self.registrar = subprocess.Popen(command, cwd=ROOT / "tests")
        names = "jsonpath={.items[*].spec.drivers[*].name}"
        wait_for(
            "kubelet knows the driver", lambda: self.driver in kubectl("get", "csinodes", "-o", names).split()
        )

    def controller(self):
        [pod] = self.pods("controller")
        volumes = self.node.kubelet_dir / "pods" / pod["metadata"]["uid"] / "volumes"

        # The socket's own path is too long for an address.
        link = self.node.dir / f"{self.name}.sock"
        link.unlink(missing_ok=True)
        link.symlink_to(volumes / "kubernetes.io~empty-dir/socket/csi.sock")
        return Client(link).wait_ready()

    def provision(self, claim, size=256 * MIB, **request):
        """Creates a claim and its volume. Returns the volume's id."""
        volume = self.controller().create(claim, size, **request)
        common = {"accessModes": ["ReadWriteMany"], "storageClassName": self.name}
        source = {"driver": self.driver, "volumeHandle": volume}

        create("PersistentVolume", claim, common | {"capacity": {"storage": size}, "csi": source})
        wish = {"volumeName": claim, "resources": {"requests": {"storage": size}}}
        create("PersistentVolumeClaim", claim, common | wish)

        # The scheduler can miss a binding that races with a new pod, and then leaves the pod pending for minutes.
        kubectl("wait", "--for=jsonpath={.status.phase}=Bound", f"pvc/{claim}", "--timeout=120s")
        return volume
