"""The audit log in the console: uploads, paging and export."""

import csv
import io
import json
import os
import urllib.parse

import pytest
from playwright.sync_api import expect

from harness.basics import MIB
from harness.calls import sync, write_synced
from scenarios.gateway.site import HOSTILE, Bucket, User, request

from .access import ask, share
from .browser import click, go, inspect

LOCK = '<lockinfo xmlns="DAV:"><lockscope><exclusive/></lockscope><locktype><write/></locktype></lockinfo>'


@pytest.fixture(scope="module")
def admin(site):
    return User(site, "admin")


def search(admin, **filters):
    response = admin.api("GET", "audit", **filters)
    assert response.status == 200, response.data
    return json.loads(response.data)


def events(admin, after, **filters):
    found = reversed(search(admin, **filters)["records"])
    return [(event["op"], event["path"]) for event in found if event["number"] > after]


def newest(admin):
    return search(admin, raw=True, limit=1)["records"][0]["number"]


def put(admin, call, body, **values):
    url = f"{os.environ['DFS_CONSOLE_URL']}/api/{call}?{urllib.parse.urlencode(values)}&replace"
    assert request("PUT", url, body, {"X-DFS-Console": "1", "Cookie": admin.cookie}).status == 200


def test_a_search_by_path_follows_renames_and_finds_links(admin, user, home):
    before = newest(admin)
    write_synced(home / "draft", b"text")
    ask(user, "POST", "withdraw-link", id=share(user, "/draft")["id"])
    (home / "draft").rename(home / "report")
    (home / "twin").hardlink_to(home / "report")
    sync(home)

    draft, twin = f"/{home.name}/draft", f"/{home.name}/twin"
    expected = [("create", draft), ("write", draft), ("admin", draft), ("admin", draft), ("rename", draft), ("link", twin)]
    for name in ("draft", "report", "twin"):
        assert events(admin, before, below=f"/{home.name}/{name}") == expected


@pytest.mark.parametrize("way", ["console", "pieces", "s3", "multipart", "webdav", "locked"])
def test_an_upload_is_one_event_with_its_name(site, admin, way):
    bucket = Bucket(admin)
    path = f"/{bucket.name}/report.txt"
    headers = {"X-OC-Mtime": "1000000000"}
    if way == "locked":
        headers["If"] = f"({admin.dav('LOCK', path, LOCK).headers['Lock-Token']})"

    for _ in ("new", "replacing"):
        before = newest(admin)
        if way == "console":
            put(admin, "content", b"text", path=path)
        elif way == "pieces":
            for offset, piece in ((0, bytes(8 * MIB)), (8 * MIB, b"x")):
                put(admin, "upload", piece, path=path, size=8 * MIB + 1, fingerprint="f", offset=offset)
        elif way == "s3":
            bucket.write("report.txt")
        elif way == "multipart":
            bucket.complete_multipart_upload(**bucket.begin_upload("report.txt"))
        else:
            assert admin.dav("PUT", path, b"text", **headers).status in (201, 204)

        steps = site.dfs("audit", "--from", before + 1, "--raw").stdout
        assert events(admin, before) == events(admin, before, op="write") == [("upload", path)], steps
        [line] = site.dfs("audit", "--from", before + 1).stdout.splitlines()
        assert f" upload {path} " in line and line.endswith(f"records={len(steps.splitlines())}")

    feed = site.dfs("audit", "--from", before + 1, "--json").stdout
    assert len(feed.splitlines()) == len(events(admin, before, raw=True)) == len(steps.splitlines()) > 1


@pytest.mark.parametrize("name", ["?", ".dfs-upload-1", ".dfs-upload-part-1"])
def test_a_reserved_name_hides_no_change(admin, home, name):
    before = newest(admin)
    write_synced(home / name, b"text")
    os.link(home / name, home / "decoy")
    sync(home)

    assert ("create", f"/{home.name}/{name}") in events(admin, before)
    assert events(admin, before) == events(admin, before, raw=True)


def test_pages_stay_while_the_log_grows(admin, home):
    for number in range(7):
        (home / str(number)).mkdir()
    sync(home)
    filters = {"below": f"/{home.name}", "op": "mkdir"}
    whole = search(admin, **filters)["records"]

    pages = [search(admin, **filters, limit=3)]
    while pages[-1]["older"]:
        (home / f"later-{len(pages)}").mkdir()
        pages.append(search(admin, **filters, limit=3, cursor=pages[-1]["older"]))
    sync(home)

    assert [event for page in pages for event in page["records"]] == whole
    assert [(page["offset"], page["total"]) for page in pages] == [(0, 8), (3, 8), (6, 8)]
    assert [search(admin, **filters, limit=3, cursor=page["newer"]) for page in pages[1:]] == pages[:-1]
    assert search(admin, **filters)["total"] == 10


def test_bad_parameters_are_named(admin):
    for call, name, value in [("audit", "cursor", "9"), ("audit", "limit", 0), ("audit.csv", "since", "soon")]:
        response = admin.api("GET", call, **{name: value})
        assert response.status == 400 and response.data.decode().startswith(name)


def test_the_page_names_the_users_that_the_gateway_knows(site, home, page):
    home.chmod(0o777)
    (home / "named").mkdir()
    site.dfs("sync", home)
    stranger = User(site, f"stranger-{home.name}", "--user", "471100:471100")
    assert stranger.api("POST", "mkdir", path=f"/{home.name}/numbered").status == 200

    go(page, "Audit")
    page.get_by_label("Path").fill(f"/{home.name}")
    click(page, "Search")
    for name, user in (("named", "root"), ("numbered", "471100")):
        expect(page.get_by_role("row").filter(has_text=f"/{home.name}/{name}").get_by_title("uid ")).to_have_text(user)


def test_the_page_turns_and_exports_text(site, home, page):
    site.dfs("snapshot", "create", f"/{home.name}", "=1+1")
    for name in [*map(str, range(55)), 'é",\n=1', HOSTILE]:
        (home / name).mkdir()
    sync(home)

    go(page, "Audit")
    page.get_by_label("Path").fill(f"/{home.name}")
    click(page, "Search")
    expect(page.get_by_text("1 to 50 of 60")).to_be_visible()
    expect(page.get_by_role("row").nth(1)).to_contain_text(HOSTILE)

    page.get_by_role("link", name="Older").click()
    expect(page.get_by_text("51 to 60 of 60")).to_be_visible()
    inspect(page, "audit")

    with page.expect_download() as download:
        page.get_by_role("link", name="Export CSV").click()
    rows = list(csv.DictReader(io.StringIO(download.value.path().read_text("utf-8-sig"))))
    assert len(rows) == 60
    assert rows[2]["detail"] == "'=1+1"

    page.get_by_label("Operation").fill("create_snapshot")
    with page.expect_download() as download:
        page.get_by_role("link", name="Export CSV").click()
    assert len(download.value.path().read_text().splitlines()) == 2
    assert rows[-2]["path"] == f'/{home.name}/é",\\n=1'


def test_a_command_is_one_event_with_its_outcome(site, admin):
    after = newest(admin)
    site.dfs("access", "create", "brief", "--out", site.work / "brief")
    site.refused(1, "exists", "access", "create", "brief", "--out", site.work / "again")
    site.refused(1, "no identity", "access", "revoke", "nobody")

    found = [event for event in reversed(search(admin)["records"]) if event["number"] > after]
    assert [(event["op"], event["detail"], event["error"]) for event in found if event["op"] in ("request", "admin")] == [
        ("admin", "create machine identity brief", ""),
        ("admin", "create machine identity brief", "exists"),
        ("admin", "revoke identity nobody", "not_found"),
    ]
    [line] = [line for line in site.dfs("audit").stdout.splitlines() if "identity nobody" in line]
    assert "error=not_found" in line
