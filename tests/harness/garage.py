"""A bucket in Garage, a real S3 server, on a fixed port of a sandbox."""

import os
import re
import subprocess
import urllib.parse

from .basics import need, run, wait_for

ENDPOINT = "http://127.0.0.1:3900"
URL = "s3://cold/dfs"
ACCESS_KEY = "GK" + "1a" * 12
SECRET_KEY = "2b" * 32
SETTINGS = """
metadata_dir = "{home}/meta"
data_dir = "{home}/data"
db_engine = "sqlite"
replication_factor = 1
compression_level = "none"
rpc_bind_addr = "127.0.0.1:3901"
rpc_public_addr = "127.0.0.1:3901"
rpc_secret = "{secret}"
[s3_api]
s3_region = "us-east-1"
root_domain = ".s3.test"
api_bind_addr = "127.0.0.1:3900"
"""


class Garage:
    def __init__(self, sandbox):
        need("garage", "curl")
        self.home = sandbox.work / "garage"
        self.home.mkdir()
        (self.home / "garage.toml").write_text(SETTINGS.format(home=self.home, secret=os.urandom(32).hex()))
        (self.home / "keys").write_text(
            f"[default]\naws_access_key_id = {ACCESS_KEY}\naws_secret_access_key = {SECRET_KEY}\n"
        )
        self.command = ["garage", "-c", f"{self.home}/garage.toml"]
        self.options = ["--endpoint", ENDPOINT, "--region", "us-east-1", "--keys-file", f"{self.home}/keys"]

        self.start()
        node = run(*self.command, "node", "id", "-q").stdout.partition("@")[0]
        for words in (
            f"layout assign -z test -c 100G {node}",
            "layout apply --version 1",
            f"key import --yes {ACCESS_KEY} {SECRET_KEY}",
            "bucket create cold",
            f"bucket allow --read --write cold --key {ACCESS_KEY}",
        ):
            run(*self.command, *words.split())

    def start(self):
        with open(self.home / "log", "ab") as log:
            self.process = subprocess.Popen(
                [*self.command, "server"], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        wait_for("Garage answers", lambda: run(*self.command, "status", check=False).returncode == 0)

    def kill(self):
        self.process.kill()
        self.process.wait(60)

    def request(self, name, *options, body=b""):
        signed = [
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
            "-u",
            f"{ACCESS_KEY}:{SECRET_KEY}",
            "-H",
            "x-amz-content-sha256: UNSIGNED-PAYLOAD",
        ]
        command = ["curl", "-fsS", "--noproxy", "*", *signed, *options, f"{ENDPOINT}/cold/{name}"]
        return subprocess.run(command, input=body, stdout=subprocess.PIPE, check=True, timeout=120).stdout

    def put(self, name, body):
        self.request(
            name,
            "-X",
            "PUT",
            "-H",
            "content-type: application/octet-stream",
            "--data-binary",
            "@-",
            body=body,
        )

    def objects(self, containing="/chunks-v1/"):
        """Their sizes by name."""
        found = {}
        while True:
            page = self.request(
                f"?list-type=2&start-after={urllib.parse.quote(max(found, default='0'), safe='')}"
            ).decode()
            found |= {
                name: int(size) for name, size in re.findall(r"<Key>(.*?)</Key>.*?<Size>(\d+)</Size>", page)
            }
            if "<IsTruncated>true" not in page:
                return {name: size for name, size in found.items() if containing in name}
