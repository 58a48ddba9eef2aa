"""SeaweedFS with three copies: a master, three volume servers, and a filer that serves S3."""

import json
import os
import subprocess

from harness.basics import fetch, run, wait_for

from .client import Client

MASTER = "127.0.0.1:9333"
VOLUME_PORTS = [8081, 8082, 8083]
S3_PORT = 8333


def start(sandbox, synced_bucket):
    """It syncs the data of that one bucket. The sandbox ends the processes."""
    client = Client(S3_PORT, "bench", os.urandom(16).hex())
    keys = {"accessKey": client.access_key, "secretKey": client.secret_key}
    identity = {"name": "bench", "credentials": [keys], "actions": ["Admin"]}
    config = sandbox.work / "s3.json"
    config.write_text(json.dumps({"identities": [identity]}))

    def serve(name, command, *options):
        home = sandbox.work / f"weed-{name}"
        home.mkdir()
        with (sandbox.logs / f"{home.name}.log").open("w") as log:
            words = ["weed", "-logtostderr", command, "-ip=127.0.0.1", *options]
            subprocess.Popen(words, cwd=home, stdout=log, stderr=log)

    serve("master", "master", "-mdir=.", "-peers=none", "-defaultReplication=002", "-telemetry=false")
    for port in VOLUME_PORTS:
        serve(port, "volume", "-dir=.", "-max=30", f"-port={port}", f"-master={MASTER}")
    s3 = ["-s3", f"-s3.config={config}", "-s3.port.iceberg=0", "-s3.localSocket=s3.sock"]
    serve("filer", "filer", f"-master={MASTER}", f"-localSocket={sandbox.work}/filer.sock", *s3)

    def is_ready():
        _, topology = fetch(f"http://{MASTER}/dir/status")
        status, _ = fetch(f"http://127.0.0.1:{S3_PORT}/")
        return status and all(f":{port}" in topology for port in VOLUME_PORTS)

    wait_for("SeaweedFS serves", is_ready)
    # A new master delays this, and uploads fail meanwhile.
    wait_for("SeaweedFS adds volumes", lambda: fetch(f"http://{MASTER}/vol/grow?count=2")[0] == 200)

    rule = f"fs.configure -locationPrefix=/buckets/{synced_bucket}/ -fsync -apply\n"
    assert "true" in run("weed", "shell", f"-master={MASTER}", input=rule, cwd=sandbox.work).stdout
    return client
