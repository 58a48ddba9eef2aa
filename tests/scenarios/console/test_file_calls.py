"""The console's calls on files."""

import contextlib
import http.client
import io
import json
import os
import re
import stat
import zipfile
from urllib.parse import unquote

import pytest

from harness.basics import MIB, ROOT, run, wait_for
from scenarios.gateway.site import User, connect

from .trees import ok, plant, refusal, tree

PIECE = 8 * MIB
OBSTACLES = {
    "dfs snapshot create {}/work monday": "/work: it has snapshots",
    "dfs snapshot create {}/work/deep monday": "/work/deep: it has snapshots",
    "chmod 555 work/deep": "Permission denied: /work/deep",
    "chmod 333 work/deep": "Permission denied: /work/deep",
    "chown 0 work/deep; chmod 777 work/deep; setfacl -m u:1001:rx work/deep": "denied: /work/deep",
    "chown -R 0 work/deep; chmod 1777 work/deep": "/work/deep/file: it belongs to another user",
    "chown 0 . work; chmod 1777 . work": "/work: it belongs to another user",
    "chattr +i work/deep/file": "/work/deep/file: it is immutable",
    "chattr +a work/deep": "/work/deep: it is immutable, append-only",
}


def names(listing):
    return [entry["name"] for entry in listing["entries"]]


def archive(user, **values):
    response = user.api("GET", "zip", **values)
    assert response.status == 200, response.data
    return zipfile.ZipFile(io.BytesIO(response.data))


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_a_refused_delete_deletes_nothing(home, user, obstacle):
    plant(home, "alone", "work/file", "work/deep/file")
    run("sh", "-ec", obstacle.format(f"/{home.name}"), cwd=home)
    before = tree(home)

    assert OBSTACLES[obstacle] in refusal(user, "POST", "delete", path="/work")
    assert "Nothing was" in refusal(user, "POST", "delete-entries", path="/", name=["alone", "work"])
    if "snapshot" in obstacle:
        assert user.dav("DELETE", "/work/").status == 409
    assert tree(home) == before


def test_a_refused_move_or_copy_changes_nothing(site, home, user):
    plant(home, "a", "b/file", "taken/b", "small/x", "c/open", "c/closed")
    (home / "c/closed").chmod(0)
    site.dfs("quota", "set", f"/{home.name}/small", "--bytes", "10")
    before = tree(home)

    for call in ("move-entries", "copy-entries"):
        for to, cause in (("/taken", "Already exists: /taken/b"), ("//b/", "into itself"), ("/small", "Quota")):
            assert cause in refusal(user, "POST", call, path="/", name=["a", "b"], to=to)
    assert "/c/closed" in refusal(user, "POST", "copy-entries", path="/", name=["a", "c"], to="/taken")
    assert tree(home) == before


def test_a_refused_upload_or_policy_changes_nothing(site, home, user):
    site.dfs("quota", "set", f"/{home.name}", "--bytes", "10")
    assert "Quota" in refusal(user, "PUT", "content", path="/new/file", body=bytes(MIB))
    assert "Quota" in refusal(user, "GET", "upload", path="/new/file", size=PIECE, fingerprint="a")
    assert "too long" in refusal(user, "PUT", "content", path="/new/" + "x" * 256)
    assert tree(home) == []

    def counted_files():
        return ok(user, "GET", "storage", path="/")["quotas"][0]["counted_files"]

    # The file of a refused upload has no name, and is freed in the background.
    wait_for("the quota counts no file", lambda: counted_files() == 0)
    before = ok(user, "GET", "storage", path="/")
    for wrong in ({"replicas": 99}, {"versions": 9999}, {"trash": "9999d"}):
        policy = {"replicas": 2, "versions": 2, "trash": "1h"} | wrong
        assert "Nothing was changed" in refusal(user, "POST", "policy", path="/", **policy)
        assert ok(user, "GET", "storage", path="/") == before


def test_an_action_that_stops_halfway_says_what_it_has_done(site, home, user):
    site.dfs("quota", "set", f"/{home.name}", "--files", "3")
    line = refusal(user, "POST", "mkdir", path="/a/b/c/d/e", parents=True)
    assert line.startswith(f"Only the folder /{tree(home)[-1]} was created. Quota exceeded")

    site.dfs("quota", "set", f"/{home.name}", "--files", "100")
    plant(home, "first", "second/file", "to/x")
    # New folders there are read-only.
    run("setfacl", "--default", "--modify", "u::rx", home / "to")
    line = refusal(user, "POST", "copy-entries", path="/", name=["first", "second"], to="/to")
    assert line.startswith("Only this was copied: first, and 1 of the files and folders of second. Permission")
    assert tree(home / "to") == ["first", "second", "x"]


def test_a_policy_can_reach_existing_files(home, user):
    plant(home, "a/file")
    ok(user, "POST", "policy", path="/", versions=5, recursive=True)
    (home / "a/file").write_text("x")
    assert [one["size"] for one in ok(user, "GET", "history", path="/a/file")["entries"]] == [1, 6]


def test_errors_name_their_cause_once(home, user):
    plant(home, "a", "b")
    assert refusal(user, "GET", "files", path="/absent") == 'Not found: "/absent"'
    assert refusal(user, "GET", "files", path="/a") == "Not a folder: /a"
    assert refusal(user, "POST", "move", path="/a", to="/b") == "Already exists: /b"
    assert refusal(user, "POST", "mkdir", path="/b") == "Already exists: /b"


def test_a_copy_keeps_links_and_stays_private(home, user):
    plant(home, "dir/script", "dir/secret/key")
    run("sh", "-ec", "chmod 4755 script; chmod -R go= secret; ln -s /x link; mkfifo pipe", cwd=home / "dir")
    assert ok(user, "POST", "copy-entries", path="/", name="dir", to="/") == {"skipped": 1}

    copy = home / "dir (copy)"
    modes = {name: (copy / name).lstat().st_mode & 0o7777 for name in tree(copy)}
    assert modes == {"link": 0o777, "script": 0o755, "secret": 0o700, "secret/key": 0o600}
    assert (copy / "secret/key").read_text() == "dir/secret/key"


@pytest.mark.parametrize("sort", ["name", "size"])
def test_pages_are_in_natural_order_and_do_not_shift(home, user, sort):
    expected = [f"{'IMG' if number % 2 else 'img'}{number}" for number in range(120)]
    plant(home, *expected)

    first = ok(user, "GET", "files", path="/", sort=sort)
    (home / expected[99]).unlink()
    second = ok(user, "GET", "files", path="/", sort=sort, after=unquote(first["next"]))
    assert names(first) + names(second) == expected
    assert second["next"] is None


def test_search_and_zip_obey_the_identity(site, home, user):
    plant(home, "a/Report 1", "closed/report", "granted/report", "a/report 2", "a/.dfs-upload-report")
    (site.top / "report outside").write_text("outside")
    closing = "chown 0:0 closed granted a/*2; chmod 700 closed granted a/*2; setfacl -m u:1001:rx granted"
    run("sh", "-ec", f"{closing}; ln -s .. up", cwd=home)

    found = ok(user, "GET", "search", path="/", text="REPORT")
    assert [entry["path"] for entry in found["entries"]] == ["/a/Report%201", "/a/report%202", "/granted/report"]
    assert (found["complete"], found["unreadable"]) == (True, 1)

    zipped = archive(user, path="/")
    assert sorted(zipped.namelist()) == ["NOT-INCLUDED.txt", "a/", "a/Report 1", "granted/", "granted/report"]
    omitted = zipped.read("NOT-INCLUDED.txt").decode().splitlines()
    assert sorted(line.split(":")[0] for line in omitted) == ["a/report 2", "closed", "up"]

    for path in ("/..", "/up", "/closed"):
        refusal(user, "GET", "search", path=path, text="report")
        refusal(user, "GET", "zip", path=path)
    refusal(user, "GET", "zip", path="/", name="../report outside")


@pytest.mark.needs("unzip")
def test_a_zip_unpacks_into_its_folder(site, home, user):
    plant(home, "top/..\\..\\x", "top/C:/y", "top/.. /z", "top/é", "top/\udcff")
    (home / "top/empty").mkdir()
    data = os.urandom(3 * MIB + 1)
    (home / "top/large").write_bytes(data)

    (site.work / "top.zip").write_bytes(user.api("GET", "zip", path="/top").data)
    run("unzip", "-d", "unpacked", "top.zip", cwd=site.work)
    escaped = ["%2E%2E%20", "%2E%2E%20/z", "%FF", "..%5C..%5Cx", "C%3A", "C%3A/y"]
    assert tree(site.work / "unpacked/top") == [*escaped, "empty", "large", "é"]
    assert (site.work / "unpacked/top/large").read_bytes() == data

    site.dfs("snapshot", "create", f"/{home.name}", "monday")
    assert archive(user, path="/.snapshots/monday/top", name=["é", "empty"]).namelist() == ["empty/", "é"]
    assert archive(user, path="/.snapshots/monday").read("monday/top/large") == data


def test_a_zip_that_fails_does_not_look_complete(home, user):
    with (home / "file").open("wb") as file:
        file.truncate(1 << 40)
    ok(user, "GET", "session")

    with contextlib.closing(connect(os.environ["DFS_CONSOLE_URL"])) as connection:
        connection.request("GET", "/api/zip?path=/", headers={"Cookie": user.cookie})
        response = connection.getresponse()
        response.read(MIB)
        os.truncate(home / "file", 0)
        with pytest.raises(http.client.IncompleteRead):
            response.read()


def test_an_upload_resumes_and_replaces_in_one_step(site, home, user):
    site.dfs("set", "--versions", "9", f"/{home.name}")
    plant(home, "film")
    (home / "film").chmod(0o600)
    data = os.urandom(2 * PIECE + 5)
    upload = {"path": "/film", "size": len(data), "fingerprint": "a", "replace": True}

    assert "exists" in refusal(user, "GET", "upload", **upload | {"replace": False})
    refusal(user, "PUT", "upload", **upload, offset=PIECE, body=data[PIECE:-5])
    ok(user, "PUT", "upload", **upload, offset=0, body=data[:PIECE])
    assert "interrupted" in refusal(user, "PUT", "upload", **upload, offset=PIECE, body=b"short")

    listing = ok(user, "GET", "files", path="/")
    assert names(listing) == [part["name"] for part in listing["uploads"]] == ["film"]
    assert {path.stat().st_mode & 0o777 for path in home.iterdir()} == {0o600}
    assert (home / "film").read_text() == "film"
    refusal(user, "POST", "discard-upload", path="/film")

    assert ok(user, "GET", "upload", **upload | {"fingerprint": "b"})["offset"] == 0
    assert ok(user, "GET", "upload", **upload) == {"offset": PIECE, "length": PIECE}
    ok(user, "PUT", "upload", **upload, offset=PIECE, body=data[PIECE:-5])
    assert ok(user, "PUT", "upload", **upload, offset=2 * PIECE, body=data[-5:])["length"] == 0

    assert tree(home) == ["film"]
    assert (home / "film").read_bytes() == data
    assert [one["size"] for one in ok(user, "GET", "history", path="/film")["entries"]] == [len(data), 4]


def test_undo_and_emptying_touch_only_what_the_user_saw(site, home, user):
    plant(home, "old", "new")
    [old] = ok(user, "POST", "delete-entries", path="/", name="old")
    ok(user, "POST", "delete-entries", path="/", name="new")
    assert ok(user, "POST", "empty-trash", path="/", before=old["tree"] + 1) == {"purged": 1}

    site.dfs("set", "--trash", "off", f"/{home.name}")
    plant(home, "new")
    assert ok(user, "POST", "delete-entries", path="/", name="new") == [{"path": "/new", "tree": None}]

    stranger = User(site, "stranger", "--user", "1002:1002")
    assert ok(stranger, "POST", "empty-trash", path="/") == {"purged": 0}
    assert names(ok(user, "GET", "trash", path="/")) == ["/new"]


def test_a_secret_key_makes_no_set_user_id_program_and_opens_no_device(site, home):
    (home / "program").touch()
    os.mknod(home / "device", stat.S_IFCHR | 0o600, os.makedev(1, 3))
    root = User(site, "confined-root", "--path", f"/{home.name}")
    for path, mode in (("/program", "4755"), ("/program", "2755"), ("/device", "666")):
        assert "through a mount" in refusal(root, "POST", "permissions", path=path, mode=mode)
    ok(root, "POST", "permissions", path="/", mode="2775")
    ok(root, "POST", "permissions", path="/", uid="root", gid="0")
    assert "no user 'nemo'" in refusal(root, "POST", "permissions", path="/", uid="nemo")


def test_nobody_empties_the_trash_that_an_alert_protects(site, home, user, admin):
    # As ransomware does. The removal of new files would not count.
    victims = [f"file-{number}" for number in range(520)]
    plant(home, "evidence", *victims)
    site.dfs("sync", site.top)
    (home / "evidence").unlink()
    for name in victims:
        (home / name).write_text("encrypted")
        (home / name).rename(home / f"{name}.locked")

    def alerts():
        return [one for one in ok(admin, "GET", "cluster")["alerts"] if one["rule"] == "mass_change"]

    [alert] = wait_for("an alert is raised", alerts)
    for caller in (user, admin):
        assert "alert" in refusal(caller, "POST", "empty-trash", path="/")
    ok(admin, "POST", "clear-alert", id=alert["id"])
    assert ok(admin, "POST", "empty-trash", path=f"/{home.name}") == {"purged": 1}


def test_the_manuals_example_runs_and_the_description_is_served(site, home, user):
    [example] = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/reference/http-api.md").read_text(), re.DOTALL)
    (site.work / "today.txt").write_text("text")
    keys = {"CONSOLE": os.environ["DFS_CONSOLE_URL"], "ACCESS_KEY": user.key, "SECRET_KEY": user.secret}
    run("sh", "-ec", example, cwd=site.work, env=os.environ | keys)
    assert (home / "my notes/today.txt").read_text() == "text"

    served = ok(user, "GET", "openapi.json")
    assert served["paths"] == json.loads((ROOT / "docs/reference/openapi.json").read_text())["paths"]
    assert user.cookie.startswith(served["components"]["securitySchemes"]["session"]["name"] + "=")
