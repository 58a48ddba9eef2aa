"""`csi.readOnly` of a PersistentVolume, which the plugin reads from a stand-in for the Kubernetes API."""

import errno

import pytest

from harness.basics import MIB

from .api import Handler, serve_api
from .csi import capability, code
from .driver import Driver

VOLUMES = {"shut": {"readOnly": True}, "open": {}}


class Api(Handler):
    def do_GET(self):
        source = VOLUMES.get(self.path.removeprefix("/api/v1/persistentvolumes/"))
        if source is not None and self.headers["Authorization"] == "Bearer token":
            self.reply(200, {"spec": {"csi": source}})
        else:
            self.reply(403, {"message": "forbidden"})


@pytest.mark.needs("openssl")
def test_a_volume_is_writable_only_if_kubernetes_says_so(sandbox):
    driver = Driver(sandbox)
    driver.kill("plugin")
    options = ("--role", "node", "--use-mounter", "--credential", driver.credential)
    node = driver.serve("plugin", *options, variables=serve_api(sandbox, Api))

    volume = driver.controller.create("volume", MIB)
    common = {"volume": volume, "staging": driver.staging(volume), "capability": capability()}
    node.call("NodeStageVolume", **common)

    def publish(name):
        target = sandbox.work / "pods/1/volumes/kubernetes.io~csi" / name / "mount"
        target.parent.mkdir(parents=True)
        node.call("NodePublishVolume", **common, target=target)
        return target

    (publish("open") / "file").write_text("kept")
    shut = publish("shut")
    assert (shut / "file").read_text() == "kept"
    with pytest.raises(OSError) as refusal:
        (shut / "file").write_text("changed")
    assert refusal.value.errno == errno.EROFS

    assert code(publish, "unknown") == "UNAVAILABLE"
