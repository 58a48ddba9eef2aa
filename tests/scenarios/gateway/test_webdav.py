"""WebDAV: litmus, curl, and locks that are shared with a mount."""

import contextlib
import fcntl
import os
import re
import xml.etree.ElementTree as xml

import pytest

from harness.basics import run, wait_for

from .site import HOSTILE, User, connect, start_site

LOCK = '<lockinfo xmlns="DAV:"><lockscope><exclusive/></lockscope><locktype><write/></locktype></lockinfo>'


@pytest.fixture
def site(sandbox):
    """Each test has its own, because locks outlast a test."""
    return start_site(sandbox)


@pytest.fixture
def file(site):
    path = site.top / "dav/sub/file"
    path.parent.mkdir(parents=True)
    return path


@pytest.mark.needs("litmus")
def test_litmus_passes(site, admin):
    output = run(
        "litmus", "-k", os.environ["DFS_WEBDAV_URL"] + "/", admin.key, admin.secret, cwd=site.work
    ).stdout
    suites = re.findall(r"summary for `(\w+)': of (\d+) tests run: (\d+) passed", output)
    assert len(suites) == 5, re.findall(r".*(?:FAIL|SKIP).*", output)
    assert all(count == passed for _, count, passed in suites), re.findall(r".*(?:FAIL|SKIP).*", output)
    assert "SKIP" not in output, re.findall(r".*(?:FAIL|SKIP).*", output)


@pytest.mark.needs("curl")
def test_plain_requests_work_and_bad_ones_are_refused(site, admin, file):
    (site.top / "dav" / HOSTILE).touch()
    curl = [
        "curl",
        "-fsS",
        "-u",
        f"{admin.key}:{admin.secret}",
        os.environ["DFS_WEBDAV_URL"] + "/dav/sub/file",
    ]
    run(*curl, "-T", __file__)
    assert run(*curl).stdout == file.read_text() == run("cat", __file__).stdout
    assert len(xml.fromstring(admin.dav("PROPFIND", "/dav/", Depth="1").data)) == 3
    for status, response in [
        (403, admin.dav("MOVE", "/dav/sub/file", Destination="/dav")),
        (403, admin.dav("DELETE", "/")),
        (403, admin.dav("LOCK", "/dav/.dfs-upload-x", LOCK)),
        *((400, admin.dav("PUT", "/dav/sub/file", If=value)) for value in ("<", "([", '(["])')),
        (400, admin.dav("GET", "/dav/sub/file", **{"If-Match": '"'})),
        (501, admin.dav("PROPFIND", "/", Depth="infinity", **{"X-Litmus": "x"})),
        (400, admin.dav("PROPFIND", "/", "<a>" * 20_000, Depth="0")),
        (
            400,
            admin.dav(
                "PROPFIND",
                "/",
                '<!DOCTYPE a [<!ENTITY b "c">]><propfind xmlns="DAV:"><allprop/></propfind>',
                Depth="0",
            ),
        ),
        (413, admin.dav("PROPFIND", "/", " " * 70_000, Depth="0")),
    ]:
        assert response.status == status, (response.status, response.data)
    assert admin.dav("GET", "/dav/sub/file", Range=f"bytes=0-{2**64 - 1}").data == file.read_bytes()

    (site.top / "dav/links").mkdir()
    (site.top / "dav/links/link").symlink_to("../sub")
    assert admin.dav("DELETE", "/dav/links").status == 204
    assert sorted(os.listdir(site.top / "dav")) == [HOSTILE, "sub"]


def test_a_put_notices_changes_during_its_upload(admin, file):
    path = "/dav/contended"
    for status, method, body in [(412, "PUT", "other"), (423, "LOCK", LOCK)]:
        headers = {
            "If-Match": admin.dav("PUT", path, "first").headers["ETag"],
            "Content-Length": 4,
            "Expect": "100-continue",
        }
        with contextlib.closing(connect(os.environ["DFS_WEBDAV_URL"])) as slow:
            slow.request("PUT", path, headers=admin.basic | headers)
            assert b" 100 " in slow.sock.recv(100)
            assert admin.dav(method, path, body, **{"If-Match": headers["If-Match"]}).status in (200, 204)
            slow.send(b"late")
            assert slow.getresponse().status == status
            assert admin.dav("GET", path).data != b"late"


def can_lock(file, kind):
    with file.open("r+") as opened:
        try:
            kind(opened, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError):
            return False
        kind(opened, fcntl.LOCK_UN)
        return True


def test_locks_are_shared_with_a_mount(admin, file):
    file.write_text("text")
    path = "/dav/sub/file"
    for kind, locked in [(fcntl.flock, path), (fcntl.lockf, "/dav/")]:
        with file.open("r+") as opened:
            kind(opened, fcntl.LOCK_EX)
            assert [
                admin.dav("LOCK", locked, LOCK).status,
                admin.dav("PUT", path, "x").status,
                admin.dav("DELETE", path).status,
            ] == [423] * 3
            kind(opened, fcntl.LOCK_UN)
        token = admin.dav("LOCK", locked, LOCK).headers["Lock-Token"]
        assert admin.dav("PUT", path, locked, If=f"({token})").status == 204
        assert file.read_text() == locked
        assert not can_lock(file, kind)
        assert admin.dav("UNLOCK", locked, **{"Lock-Token": token}).status == 204
        assert can_lock(file, kind)
        assert admin.dav("PUT", path, "late", If=f"({token})").status == 412
    assert admin.dav("LOCK", path, LOCK, Timeout="Second-1").status == 200
    wait_for("the lock has expired", lambda: can_lock(file, fcntl.flock))


def test_a_copy_leaves_nothing_out(site, admin, file):
    file.write_text("data")
    (file.parent / "link").symlink_to("file")
    assert admin.dav("COPY", "/dav/sub", Destination="/dav/copy").status == 201
    assert os.readlink(site.top / "dav/copy/link") == "file"

    os.mkfifo(file.parent / "pipe")
    assert admin.dav("COPY", "/dav/sub", Destination="/dav/second").status == 403
    assert sorted(os.listdir(site.top / "dav")) == ["copy", "sub"]


def test_a_file_is_not_moved_onto_itself(site, admin, file):
    file.write_text("data")
    os.link(file, site.top / "dav/other")
    assert admin.dav("MOVE", "/dav/sub/file", Destination="/dav/other").status == 403


def test_an_upload_keeps_a_files_group_or_is_refused(site, file):
    ann = User(site, "ann", "--user", "1001:100,2000")
    file.parent.chmod(0o777)
    for group, is_replaced in [(2000, True), (3000, False)]:
        file.write_text("old")
        os.chown(file, 1001, group)
        file.chmod(0o640)

        assert ann.dav("PUT", "/dav/sub/file", "new").status == (204 if is_replaced else 403)
        assert (file.read_text() == "new", file.stat().st_gid) == (is_replaced, group)
