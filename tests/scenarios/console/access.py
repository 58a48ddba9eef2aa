"""What the tests of links, keys and identities share."""

import base64
import json
import os
import urllib.parse

from scenarios.gateway.site import request


def send(user, method, call, /, origin=None, **values):
    """With the user's session, at any gateway. A POST has nothing in its address."""
    if not user.cookie:
        user.api("GET", "session")
    url = f"{origin or os.environ['DFS_CONSOLE_URL']}/api/{call}"
    form = urllib.parse.urlencode(values)
    headers = {"X-DFS-Console": "1", "Cookie": user.cookie}
    return request(method, url, form, headers) if method == "POST" else request(method, f"{url}?{form}", b"", headers)


def ask(user, method, call, /, **values):
    response = send(user, method, call, **values)
    assert response.status == 200, response.data
    return json.loads(response.data)


def share(user, path, **more):
    return ask(user, "POST", "share", **{"path": path, "expires": "1h"} | more)


def download(link, password=None, origin=None):
    """The file, or the status of the refusal."""
    headers = {"Authorization": b"Basic " + base64.b64encode(f":{password}".encode())} if password else {}
    response = request("GET", (origin or os.environ["DFS_CONSOLE_URL"]) + link["url"], headers=headers)
    return response.data if response.status == 200 else response.status


def active_names(site):
    return {row["name"] for row in site.json("access", "ls") if row["state"] == "active"}
