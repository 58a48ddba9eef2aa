"""A local cluster with its gateway, and clients for it."""

import base64
import contextlib
import http.client
import os
import urllib.parse

import boto3
import botocore.config
import botocore.exceptions

from harness.local import LocalCluster

HOSTILE = "<img src=x onerror=alert(1)>"


def start_site(sandbox, chunkds=1):
    # The clients read their settings from the home directory, and name files in the locale's encoding.
    os.environ.update(HOME=str(sandbox.work), AWS_DEFAULT_REGION="us-east-1", LC_ALL="C.UTF-8")
    # A killed gateway's leases last as long as its session.
    site = LocalCluster(sandbox, {"session_ttl_s": 7}, gateway=True).up("--chunkds", chunkds)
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

    def dav(self, method, path, body=None, **headers):
        return request(method, os.environ["DFS_WEBDAV_URL"] + path, body, self.basic | headers)

    def api(self, method, call, **values):
        url = os.environ["DFS_CONSOLE_URL"] + "/api/"
        headers = {"X-DFS-Console": "1"}
        if not self.cookie:
            self.cookie = (
                request("POST", url + "sign-in", urllib.parse.urlencode(self.keys), headers)
                .headers["Set-Cookie"]
                .split(";")[0]
            )
        form = urllib.parse.urlencode(values)
        return request(
            method,
            f"{url}{call}?{form}",
            None if method == "GET" else form,
            headers | {"Cookie": self.cookie},
        )
