"""`csi.readOnly` of a PersistentVolume, which the plugin reads from a stand-in for the Kubernetes API."""

import errno
import http.server
import json
import ssl
import threading
from pathlib import Path

import pytest

from harness.basics import MIB, run

from .csi import capability, code
from .driver import Driver

ACCOUNT = Path("/run/secrets/kubernetes.io/serviceaccount")
VOLUMES = {"shut": {"readOnly": True}, "open": {}}


class Api(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        source = VOLUMES.get(self.path.removeprefix("/api/v1/persistentvolumes/"))
        is_allowed = source is not None and self.headers["Authorization"] == "Bearer token"
        body = json.dumps({"spec": {"csi": source}} if is_allowed else {"message": "forbidden"}).encode()

        self.send_response(200 if is_allowed else 403)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def serve_api(sandbox):
    """Returns the variables of a pod. The driver's sandbox has a /run of its own."""
    ACCOUNT.mkdir(parents=True)
    (ACCOUNT / "token").write_text("token")
    (ACCOUNT / "namespace").write_text("dfs")

    key = sandbox.work / "api.key"
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    files = ["-keyout", key, "-out", ACCOUNT / "ca.crt"]
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=api", *extensions, *files)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(ACCOUNT / "ca.crt", key)

    server = http.server.HTTPServer(("127.0.0.1", 0), Api)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    sandbox.cleanup.callback(server.server_close)
    sandbox.cleanup.callback(server.shutdown)
    return {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(server.server_port)}


@pytest.mark.needs("openssl")
def test_a_volume_is_writable_only_if_kubernetes_says_so(sandbox):
    driver = Driver(sandbox)
    driver.kill("plugin")
    options = ("--role", "node", "--use-mounter", "--credential", driver.credential)
    node = driver.serve("plugin", *options, variables=serve_api(sandbox))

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
