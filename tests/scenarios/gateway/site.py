"""A local cluster with its gateway, and clients for it."""

import base64
import contextlib
import copy
import functools
import http.client
import os
import subprocess
import urllib.parse

import boto3
import botocore.auth
import botocore.awsrequest
import botocore.config
import botocore.credentials
import botocore.exceptions

from harness.basics import fetch, wait_for
from harness.local import LocalCluster
from harness.settings import write_settings

HOSTILE = "<img src=x onerror=alert(1)>"


def start_site(sandbox, chunkds=1, options=(), settings=None):
    # The clients read their settings from the home directory, and name files in the locale's encoding.
    os.environ.update(HOME=str(sandbox.work), AWS_DEFAULT_REGION="us-east-1", LC_ALL="C.UTF-8")
    # A killed gateway's leases last as long as its session.
    settings = {"session_ttl_s": 7} | (settings or {})
    site = LocalCluster(sandbox, settings, gateway=True).up("--chunkds", chunkds, *options)
    sandbox.cleanup.callback(site.down, "--force")
    return site


def connect(url):
    return http.client.HTTPConnection(urllib.parse.urlsplit(url).netloc, timeout=120)


def request(method, url, body=None, headers=None):
    """The response, with its body as `data`. The path is sent as it is."""
    with contextlib.closing(connect(url)) as connection:
        connection.request(method, "/" + url.split("/", 3)[3], body, headers or {})
        response = connection.getresponse()
        response.data = response.read()
        return response


def fails(code, call, **arguments):
    try:
        call(**arguments)
    except botocore.exceptions.ClientError as error:
        assert error.response["Error"]["Code"] == code, (arguments, error.response)
    else:
        raise AssertionError(f"{call.__name__}({arguments}) did not fail with {code}")


class User:
    def __init__(self, site, name, *rule):
        self.site = site
        self.name = name
        if rule:
            site.json("access", "create", name, *rule, "--out", site.work / f"{name}.credential")
        self.keys = site.json("access", "key", name)
        self.key = self.keys["access_key"]
        self.secret = self.keys["secret_key"]
        self.basic = {
            "Authorization": "Basic " + base64.b64encode(f"{self.key}:{self.secret}".encode()).decode()
        }
        self.s3 = self.client()
        self.cookie = None

    def client(self, url=None, signature="s3v4", **more):
        config = botocore.config.Config(
            signature_version=signature, retries={"total_max_attempts": 1}, read_timeout=120
        )
        more = {"aws_access_key_id": self.key, "aws_secret_access_key": self.secret} | more
        return boto3.client("s3", endpoint_url=url or os.environ["DFS_S3_URL"], config=config, **more)

    def signed(self, method, path, body=b"", headers=None, url=None):
        """An S3 request that boto3 would not make."""
        url = (url or os.environ["DFS_S3_URL"]) + path
        message = botocore.awsrequest.AWSRequest(method, url, headers, body)
        credentials = botocore.credentials.Credentials(self.key, self.secret)
        botocore.auth.S3SigV4Auth(credentials, "s3", "us-east-1").add_auth(message)
        return request(method, url, body, dict(message.headers))

    def dav(self, method, path, body=None, **headers):
        return request(method, os.environ["DFS_WEBDAV_URL"] + path, body, self.basic | headers)

    def api(self, method, call, body=None, **values):
        url = os.environ["DFS_CONSOLE_URL"] + "/api/"
        headers = {"X-DFS-Console": "1"}
        if not self.cookie:
            self.cookie = (
                request("POST", url + "sign-in", urllib.parse.urlencode(self.keys), headers)
                .headers["Set-Cookie"]
                .split(";")[0]
            )
        form = urllib.parse.urlencode(values, doseq=True)
        return request(
            method,
            f"{url}{call}?{form}",
            None if method == "GET" else body or form,
            headers | {"Cookie": self.cookie},
        )


class Bucket:
    """A new bucket, whose name is passed to each call."""

    def __init__(self, owner, name=None, **options):
        self.s3 = owner.s3
        self.name = name or f"bucket-{os.urandom(4).hex()}"
        self.dir = owner.site.top / self.name
        self.create_bucket(**options)

    @classmethod
    def from_mount(cls, owner, mode=0o755, uid=0, gid=0):
        """A bucket that `mkdir` has made."""
        name = f"bucket-{os.urandom(4).hex()}"
        (owner.site.top / name).mkdir()
        (owner.site.top / name).chmod(mode)
        os.chown(owner.site.top / name, uid, gid)
        return cls(owner, name)

    def __getattr__(self, call):
        if call.startswith("_"):
            raise AttributeError(call)
        method = getattr(self.s3, call)
        return functools.update_wrapper(functools.partial(method, Bucket=self.name), method)

    def through(self, s3):
        """The same bucket with another client."""
        other = copy.copy(self)
        other.s3 = s3
        return other

    def read(self, key, **more):
        return self.get_object(Key=key, **more)["Body"].read()

    def write(self, key, body=b"data", **more):
        """Returns the id of the new version."""
        return self.put_object(Key=key, Body=body, **more).get("VersionId")

    def begin_upload(self, key, **more):
        """Uploads one part. Returns the arguments of the completion."""
        upload = {"Key": key, "UploadId": self.create_multipart_upload(Key=key, **more)["UploadId"]}
        etag = self.upload_part(**upload, PartNumber=1, Body=b"part")["ETag"]
        return upload | {"MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": etag}]}}

    def names(self, **more):
        return [row["Key"] for row in self.list_objects_v2(**more).get("Contents", [])]

    def versioned(self, status="Enabled"):
        self.put_bucket_versioning(VersioningConfiguration={"Status": status})
        return self

    def versions(self, kind="Versions", **more):
        pages = self.s3.get_paginator("list_object_versions").paginate(Bucket=self.name, **more)
        return [row["VersionId"] for page in pages for row in page.get(kind, [])]


@contextlib.contextmanager
def further_gateway(site, port=7400, **settings):
    """Yields the URL of its S3. The next two ports are those of its console and its metrics."""
    addresses = {"s3": f"127.0.0.1:{port}", "console": f"127.0.0.1:{port + 1}", "webdav": "off"}
    own = {"credential": os.environ["DFS_CREDENTIAL"], "telemetry.metrics": port + 2}
    config = write_settings(site.work / f"gateway-{port}.toml", own | addresses | settings)

    with (site.logs / f"gateway-{port}.log").open("a") as log:
        process = subprocess.Popen(["dfs-gateway", "--config", config], stderr=log)
    try:
        wait_for("the gateway is ready", lambda: fetch(f"http://127.0.0.1:{port + 2}/readyz")[0] == 200)
        yield f"http://{addresses['s3']}"
    finally:
        process.terminate()
        process.wait(60)
