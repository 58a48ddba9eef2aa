"""An export of a long audit log."""

import contextlib
import http.client
import json
import os

import pytest

from harness.calls import sync
from scenarios.gateway.site import connect


def test_an_export_fails_with_its_leader(site, admin, home):
    # The log must be larger than all buffers on its way.
    deep = home.joinpath(*["d" * 250] * 15)
    deep.mkdir(parents=True)
    for number in range(12_000):
        (deep / str(number)).mkdir()
    sync(home)
    assert json.loads(admin.api("GET", "audit", below=f"/{home.name}", op="mkdir").data)["total"] == 12_016

    with contextlib.closing(connect(os.environ["DFS_CONSOLE_URL"])) as connection:
        connection.request("GET", "/api/audit.csv?raw", headers={"Cookie": admin.cookie})
        response = connection.getresponse()
        site.kill("master-1")
        with pytest.raises(http.client.IncompleteRead) as failure:
            response.read()
    site.up()
    assert b"THIS EXPORT IS INCOMPLETE" in failure.value.partial[-500:]
