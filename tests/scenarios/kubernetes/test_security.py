"""The volumes' credentials, the alert for a volume's deletion, and the gateway's certificate."""

import base64
import json
import os
import ssl
import urllib.error
import urllib.request

import pytest

from harness.basics import MIB, run, wait_for
from harness.calls import write_synced
from harness.local import LocalCluster

from .api import Handler, serve_api
from .csi import code
from .driver import Driver


def can_take_credential(driver, volume):
    """Whether the identity `reader` gets into a volume with that volume's file."""
    cluster = driver.cluster
    taken = driver.work / "taken"
    reader = ("--credential", driver.work / "reader")
    taken.write_text(cluster.dfs(*reader, "cat", f"/kubernetes/credentials/{volume}").stdout)
    return cluster.succeeds("--credential", taken, "ls", "/")


def test_a_reader_of_the_whole_cluster_gets_no_volumes_credential_from_level_8_on(sandbox):
    driver = Driver(sandbox, {"initial_level": 7})
    driver.cluster.dfs("access", "create", "reader", "--read-only", "--out", driver.work / "reader")
    write_synced(driver.publish(driver.controller.create("old", MIB)) / "file", b"data")
    assert can_take_credential(driver, "old")

    driver.cluster.dfs("cluster", "upgrade")
    wait_for("the old file is encrypted", lambda: not can_take_credential(driver, "old"))
    assert not can_take_credential(driver, driver.controller.create("new", MIB))

    driver.unpublish("old", driver.work / "old-pod")
    assert (driver.publish("old") / "file").read_text() == "data"
    write_synced(driver.publish("new") / "file", b"data")


def test_a_plugin_that_is_confined_to_another_directory_cannot_use_a_copied_credential(sandbox):
    driver = Driver(sandbox)
    volume = driver.controller.create("volume", MIB)
    driver.cluster.dfs("cp", "-r", "/kubernetes/credentials", "/copy")
    driver.cluster.dfs("access", "create", "other", "--path", "/copy", "--out", driver.work / "other")

    options = ("--role", "node", "--state-dir", driver.work / "state", "--credential", driver.work / "other")
    assert code(driver.publish, volume, node=driver.serve("other", *options)) == "FAILED_PRECONDITION"


def test_a_volume_whose_deletion_raises_an_alert_goes_and_comes_back(sandbox):
    driver = Driver(sandbox, {"audit.new_file_s": 0, "audit.mass_change_files": 20})
    volume = driver.controller.create("large", MIB)
    pod = driver.publish(volume)
    for number in range(50):
        (pod / str(number)).write_text("data")

    driver.unpublish(volume, pod)
    driver.delete(volume)
    wait_for("an alert is open", lambda: driver.cluster.json("alerts"))
    assert os.listdir(driver.cluster.top / "kubernetes/volumes") == []

    driver.cluster.dfs("trash", "restore", f"/kubernetes/volumes/{volume}")
    wait_for("it can be mounted", lambda: code(driver.publish, volume) == "OK")
    assert len(os.listdir(pod)) == 50


def create_certificate(sandbox, credential):
    """Runs the set-up Job twice in a release that lacks only the certificate. Returns that Secret."""
    secrets = {f"dfs-{name}": {"credential": credential} for name in ("admin", "chunkd", "node")}
    secrets["dfs-keys"] = {"bootstrap": "false"}
    created = []

    class Api(Handler):
        def do_GET(self):
            secret = secrets.get(self.path.removeprefix("/api/v1/namespaces/dfs/secrets/"), {})
            data = {key: base64.b64encode(text.encode()).decode() for key, text in secret.items()}
            self.reply(200 if secret else 404, {"data": data})

        def do_POST(self):
            secret = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            created.append(secret["metadata"]["name"])
            secrets[created[-1]] = secret["stringData"]
            self.reply(201, secret)

    variables = os.environ | serve_api(sandbox, Api)
    for _ in range(2):
        run("dfs-csi", "set-up", "dfs", "--gateway-host=dfs-gateway", "--gateway-host=localhost", env=variables)
    assert created == ["dfs-gateway-tls"]
    return secrets["dfs-gateway-tls"]


@pytest.mark.needs("openssl")
def test_clients_accept_a_gateway_with_the_certificate_of_the_set_up_job(sandbox):
    sandbox.private_mounts()
    run("mount", "-t", "tmpfs", "none", "/run")
    cluster = LocalCluster(sandbox, gateway=True).up()
    secret = create_certificate(sandbox, run("cat", os.environ["DFS_CREDENTIAL"]).stdout)

    config = cluster.config("gateway")
    for setting, key in {"tls_certificate": "tls.crt", "tls_key": "tls.key"}.items():
        (sandbox.work / key).write_text(secret[key])
        config.write_text(f'{setting} = "{sandbox.work / key}"\n{config.read_text()}')
    cluster.kill("gateway")
    cluster.up()

    tls = ssl.create_default_context(cadata=secret["ca.crt"])
    tls.verify_flags |= ssl.VERIFY_X509_STRICT
    client = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
    with pytest.raises(urllib.error.HTTPError, match="403"):
        client.open(f"https://localhost:{os.environ['DFS_S3_URL'].rpartition(':')[2]}/", timeout=60)
