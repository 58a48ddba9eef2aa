"""The share links of a fixture, with a replaced secret key and a mount credential.

The shared file is empty, because a gateway cannot reach a fixture's chunk daemons.
"""

import json
import time
from types import SimpleNamespace
from urllib.parse import urlencode

from scenarios.console.access import ask, download
from scenarios.gateway.site import request

from .stored_buckets import ADDRESS, gateway, keys_of

ORIGIN = f"http://{ADDRESS}"
RECORD = "/links.json"
DAY = 86400


def sign_in(keys):
    """Returns a function that makes the console's calls."""
    form = urlencode({name: keys[name] for name in ("access_key", "secret_key")})
    response = request("POST", f"{ORIGIN}/api/sign-in", form, {"X-DFS-Console": "1"})
    assert response.status == 200, response.data

    user = SimpleNamespace(cookie=response.headers["Set-Cookie"].partition(";")[0])
    return lambda call, **values: ask(user, "POST", call, origin=ORIGIN, **values)


def write(cluster):
    cluster.as_admin("access", "create", "sharer", "--user", "7:7", "--out", cluster.home / "conf/sharer")
    cluster.as_admin("access", "key", "sharer", "--replace")
    record = {"keys": keys_of(cluster, "sharer"), "valid_until": time.time() + 29 * DAY}

    with gateway(cluster, console=ADDRESS):
        post = sign_in(record["keys"])
        for name in ("kept", "withdrawn"):
            record[name] = post("share", path="/data/0-bytes", expires="30d", password="right")
        post("withdraw-link", id=record["withdrawn"]["id"])
        post("create-mount-credential", label="laptop")
        post("sign-out")
    cluster.dfs("put", "-", RECORD, input=json.dumps(record))


def verify(cluster):
    # Unlike `dfs cat`, this mount leaves the access time alone.
    record = json.loads((cluster.mount("reader") / RECORD[1:]).read_text())
    cluster.stop("reader")

    with gateway(cluster, console=ADDRESS):
        assert "sharer.mount.laptop" in json.dumps(sign_in(record["keys"])("connect"))
        assert download(record["withdrawn"], "right", ORIGIN) == 401
        assert download(record["kept"], "wrong", ORIGIN) == 401

        # No link outlasts 30 days. After that, only `dfs fsck` reads its row.
        if time.time() < record["valid_until"]:
            assert download(record["kept"], "right", ORIGIN) == b""


def write_expired_sign_out(cluster, clock_behind):
    """Ends a session that has expired, because the gateway's clock is behind."""
    with gateway(cluster, clock_behind, console=ADDRESS):
        sign_in(keys_of(cluster, "sharer"))("sign-out")
