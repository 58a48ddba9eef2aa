"""The trash after deletes through WebDAV and the console."""

import json
import os

import pytest


@pytest.mark.parametrize("protocol", ["webdav", "console"])
def test_a_deleted_folder_comes_back_without_earlier_deletions(site, admin, protocol):
    def delete(path):
        if protocol == "webdav":
            assert admin.dav("DELETE", path).status == 204
        else:
            assert admin.api("POST", "delete", path=path).status == 200

    top = f"/{protocol}"
    (site.top / protocol).mkdir()
    for name in ("earlier", "kept"):
        (site.top / protocol / name).touch()
    delete(f"{top}/earlier")
    delete(top)

    def page(offset):
        return json.loads(admin.api("GET", "trash", path=top, offset=offset).data)

    assert [entry["name"] for entry in page(1)["entries"]] == [f"{top}/kept", f"{top}/earlier"]
    assert page(1)["total"] == page(9)["total"] == 3

    assert admin.api("POST", "restore-trash", path=top, tree=page(0)["entries"][0]["id"]).status == 200
    assert os.listdir(site.top / protocol) == ["kept"]
