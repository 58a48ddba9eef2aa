"""Share links, own keys and identities through the API, with two gateways."""

import os
import re

import pytest

from harness.basics import run, size, wait_for
from scenarios.gateway.site import User, fails, further_gateway, request, start_site

from .access import active_names, ask, download, send, share

OTHER = "http://127.0.0.1:7401"


@pytest.fixture(scope="module")
def site(module_sandbox):
    site = start_site(module_sandbox)
    User(site, "second", "--admin")
    with further_gateway(site, credential=site.work / "second.credential", anonymous="public"):
        yield site


@pytest.fixture
def file(home):
    (home / "dir").mkdir()
    (home / "dir/file").write_text("shared")
    return home / "dir/file"


def listed(user, **more):
    return ask(user, "GET", "links", **more)["links"]


def mount_credential(user, label="pc"):
    """The options of `dfs` that use a new one."""
    created = ask(user, "POST", "create-mount-credential", label=label)
    path = user.site.work / created["name"]
    path.touch(0o600)
    path.write_text(created["credential"])
    return ["--credential", path]


def test_its_owner_or_an_admin_withdraws_a_link_on_all_gateways(site, admin, user, home, file):
    reader = User(site, "reader", "--path", f"/{home.name}", "--read-only")
    own = share(user, "/dir/file")
    others = share(reader, "/dir/file")
    assert [(link["id"], link["url"]) for link in listed(user, origin=OTHER)] == [(own["id"], own["url"])]
    everyones = {link["owner"]: (link["name"], link["url"]) for link in listed(admin, all="on")}
    assert everyones["reader"] == (f"/{home.name}/dir/file", None)

    assert send(user, "GET", "links", all="on").status == 403
    assert send(user, "POST", "withdraw-link", id=others["id"]).status == 403
    for caller, link in [(user, own), (admin, others)]:
        assert download(link) == download(link, origin=OTHER) == b"shared"
        ask(caller, "POST", "withdraw-link", id=link["id"])
        assert download(link) == download(link, origin=OTHER) == 401
        assert download({"url": re.sub(r"&link=\d+", "", link["url"])}) == 401
    assert listed(user) == listed(reader) == []
    assert re.search(r"withdraw link \w+ to .*/dir/file", site.dfs("audit").stdout)


def test_a_link_serves_only_its_own_file_and_only_within_reach(site, user, home, file):
    link = share(user, "/dir/file")

    def state():
        return download(link), listed(user)[0]["problem"]

    for path in (file, file.parent):
        path.chmod(0o700)
        assert state() == (403, "denied")
        path.chmod(0o755)

    outside = file.rename(site.top / f"{home.name}-outside")
    assert state() == (404, "missing")
    outside.rename(file).write_text("edited")
    assert state() == (b"edited", None)

    site.dfs("rm", f"/{home.name}/dir/file")
    assert site.json("trash", "ls", f"/{home.name}")
    assert state() == (404, "missing")
    file.write_text("private")
    assert state() == (404, "replaced")


def test_a_link_into_a_snapshot_ends_with_that_snapshot(site, user, home, file):
    site.dfs("snapshot", "create", f"/{home.name}", "daily")
    link = share(user, "/.snapshots/daily/dir/file")
    file.write_text("private")
    assert download(link, origin=OTHER) == b"shared"

    site.dfs("snapshot", "rm", f"/{home.name}", "daily")
    site.dfs("snapshot", "create", f"/{home.name}", "daily")
    assert download(link, origin=OTHER) == 404


def test_a_password_is_needed_and_cannot_be_guessed_quickly(user, file):
    password = " é:&pass "
    link = share(user, "/dir/file", password=password)
    url = OTHER + link["url"]
    assert "dir" not in url
    assert download(link) == download({"url": link["url"] + "&password=+%C3%A9:%26pass+"}) == 401
    assert run("curl", "--fail", "--user", f"guest:{password}", "--range", "2-", url).stdout == "ared"
    assert run("curl", "--fail", "--data-urlencode", f"password={password}", url).stdout == "shared"

    assert [download(link, password.strip()) for _ in range(10)] == [401] * 10
    wait_for("guesses are refused", lambda: download(link, "wrong") == download(link, password) == 429)


def test_a_refused_link_is_not_stored(user, file):
    for status, change in [(404, {"path": "/no"}), (409, {"path": "/dir"}), (400, {"expires": "31d"}), (400, {"password": "p" * 1025})]:
        assert send(user, "POST", "share", **{"path": "/dir/file", "expires": "1h"} | change).status == status
    assert listed(user) == []


def test_links_come_in_pages_and_are_bounded(user, file):
    created = {share(user, "/dir/file")["id"] for _ in range(size(10_000, 101))}
    page = ask(user, "GET", "links")
    seen = page["links"]
    assert len(seen) == 100
    while page["next"]:
        page = ask(user, "GET", "links", after=page["next"])
        seen += page["links"]
    assert [link["id"] for link in seen] == sorted(created, reverse=True)

    assert send(user, "POST", "share", path="/dir/file", expires="1h").status == size(400, 200)
    ask(user, "POST", "replace-secret")


def test_an_expired_link_ends_and_its_row_is_removed(site, user, file):
    link = share(user, "/dir/file", expires="1s")
    wait_for("the link has ended", lambda: listed(user) == [])
    assert download(link) == 401
    wait_for("rows are removed", lambda: re.search(r'"removed_links": ?[1-9]', site.dfs("--json", "jobs").stdout))


def test_a_new_secret_ends_all_that_the_old_one_gave(site, user, file):
    link = share(user, "/dir/file", origin=OTHER)
    mount = mount_credential(user)
    leaked = User(site, user.name)
    ask(leaked, "GET", "session", origin=OTHER)

    response = send(user, "POST", "replace-secret")
    user.cookie = response.headers["Set-Cookie"].split(";")[0]

    # The other gateway may still accept the old key.
    late = {"origin": OTHER, "path": "/dir/file", "expires": "1h", "label": "late"}
    for call in ("share", "create-mount-credential", "replace-secret"):
        assert send(leaked, "POST", call, **late).status in (400, 401), call
    assert download(link, origin=OTHER) == 401

    secret = ask(user, "POST", "connect", origin=OTHER)["secret_key"]
    assert secret == User(site, user.name).secret != leaked.secret
    assert send(leaked, "GET", "session", origin=OTHER).status == leaked.dav("GET", "/dir/file").status == 401
    site.refused(1, "revoked", *mount, "ls", "/")
    assert listed(user) == []
    assert download(share(user, "/dir/file")) == b"shared"


def test_the_holder_of_a_credential_manages_only_its_own_key(site, admin, user):
    own = ["--credential", site.work / f"{user.name}.credential", "access", "key"]
    assert site.json(*own) == site.json(*own, user.name) == user.keys
    site.refused(1, "admin role", *own, "admin", "--replace")
    assert send(user, "POST", "replace-secret", name="admin").status == 403

    secrets = [
        user.secret,
        site.json(*own, "--replace")["secret_key"],
        site.json("access", "key", user.name, "--replace")["secret_key"],
        ask(admin, "POST", "replace-secret", name=user.name, origin=OTHER)["secret_key"],
    ]
    assert len(set(secrets)) == 4

    renewed = User(site, user.name)
    assert renewed.secret == secrets[3]
    wait_for("the gateway has noticed", lambda: renewed.signed("GET", "/").status == 200, interval=1)
    fails("SignatureDoesNotMatch", user.s3.list_buckets)


def test_a_mount_credential_has_no_more_than_its_parent(site, admin, user, file):
    first = mount_credential(user, "first")
    second = mount_credential(user, "second")
    assert site.dfs(*first, "cat", "/dir/file").stdout == "shared"
    site.refused(1, "Permission denied", *first, "rm", "/dir/file")
    site.refused(1, "no keys of its own", *first, "access", "key")
    site.refused(1, "admin role", *mount_credential(admin), "access", "ls")

    before = active_names(site)
    assert send(user, "POST", "create-mount-credential", label="first").status == 409
    assert send(user, "POST", "create-mount-credential", label="a b").status == 400
    assert send(user, "POST", "revoke-mount-credential", name="admin.mount.pc").status == 404
    ask(user, "POST", "revoke-mount-credential", name=first[1].name)
    assert before - active_names(site) == {first[1].name}

    site.dfs("access", "revoke", user.name)
    site.refused(1, "revoked", *second, "ls", "/")
    assert b"as root" in send(User(site, "machine", "--path", "/"), "POST", "create-mount-credential", label="pc").data


def test_what_others_depend_on_is_revoked_only_with_its_name(site, admin):
    User(site, "public", "--user", "65534:65534")
    guest = User(site, "guest-admin", "--admin", "--expires", "1d")
    server = next(row["name"] for row in site.json("access", "ls") if row["role"] == "chunkd")
    before = active_names(site)

    for name, reason in [
        ("second", b"This gateway runs"),
        ("gateway", b"Another gateway"),
        (server, b"A server"),
        ("admin", b"last admin"),
        (guest.name, b"signed in"),
        ("public", b"public buckets"),
    ]:
        for confirm in ("", "yes"):
            response = send(guest, "POST", "revoke", origin=OTHER, name=name, confirm=confirm)
            assert (response.status, reason in response.data) == (409, True), response.data
    assert active_names(site) == before

    ask(admin, "POST", "revoke", origin=OTHER, name="public", confirm="public")
    ask(admin, "POST", "revoke", name=guest.name)
    assert before - active_names(site) == {"public", guest.name}


def test_a_sign_out_ends_that_session_alone_on_all_gateways(site, user):
    other = User(site, user.name)
    for caller in (user, other):
        ask(caller, "GET", "session", origin=OTHER)

    ask(user, "POST", "sign-out")
    wait_for("the other gateway refuses it", lambda: send(user, "GET", "session", OTHER).status == 401, seconds=10)
    ask(other, "GET", "session", origin=OTHER)


def test_every_call_refuses_a_parameter_that_it_does_not_know(admin):
    for path, methods in ask(admin, "GET", "openapi.json")["paths"].items():
        for method in methods if path.startswith("/api/") else []:
            response = send(admin, method.upper(), path.removeprefix("/api/"), misspelt="1")
            assert (response.status, b'no parameter "misspelt"' in response.data) == (400, True), path


@pytest.mark.parametrize(
    ("method", "call", "body", "cause"),
    [
        ("POST", "share?password=x", "path=/dir/file&expires=1h", "not in the query"),
        ("POST", "share", "path=/dir/file&expires=1h&password=&password=x", "more than once"),
        ("POST", "share", '{"path": "/dir/file"}', "no parameter"),
        ("PUT", "content?path=/dir/file&replace=flase", "new", "`true` or `false`"),
        ("GET", "trash", "path=/dir", "no body"),
        ("GET", "files?path=/&sort=sise", None, "sort: expected"),
    ],
)
def test_a_call_refuses_what_it_would_ignore(user, file, method, call, body, cause):
    assert listed(user) == []
    response = request(method, f"{OTHER}/api/{call}", body, {"X-DFS-Console": "1", "Cookie": user.cookie})
    assert (response.status, cause in response.data.decode()) == (400, True), response.data
    assert (listed(user), file.read_text()) == ([], "shared")


def test_a_link_outlasts_the_parameters_that_sites_add(user, file):
    assert download({"url": share(user, "/dir/file")["url"] + "&utm_source=mail"}) == b"shared"


def create_user(admin, path, **more):
    """The answer, and the status of the new user's first upload."""
    name = f"new-{os.urandom(4).hex()}"
    created = ask(admin, "POST", "create-identity", **{"name": name, "path": path, "user": "2001:2002"} | more)
    return created, send(User(admin.site, name), "PUT", "content", path=f"/{name}").status


@pytest.mark.needs("setfacl")
def test_a_home_is_private_unless_a_default_acl_shares_it(site, admin):
    for path in ("/prepared", "/team"):
        ask(admin, "POST", "mkdir", path=path)
    run("setfacl", "-d", "-m", "g:3000:rx", site.top / "team")
    ask(admin, "POST", "mkdir", path="/team/prepared")

    for path, mode in {"homes/new": 0o700, "prepared": 0o700, "team/new": 0o755, "team/prepared": 0o755}.items():
        assert create_user(admin, f"/{path}")[1] == 200
        assert (site.top / path).stat().st_mode & 0o777 == mode, path
    assert (site.top / "homes").stat().st_mode & 0o777 == 0o755


def test_a_new_user_gets_a_new_or_empty_folder(site, admin):
    ask(admin, "POST", "mkdir", path="/empty")
    for path, steps in [("empty", 1), ("people/new/", 2)]:
        created, upload = create_user(admin, f"/{path}")
        assert (upload, len(created["done"]), created["warnings"]) == (200, steps, [])
        assert (site.top / path).stat()[4:6] == (2001, 2002)
    assert (site.top / "people").stat().st_uid == 0

    created, upload = create_user(admin, "/empty")
    assert (upload, created["done"], created["warnings"]) == (200, [], [])


def test_a_new_user_takes_nobodys_folder(site, admin, home):
    for name in ("full/below", "assigned", "past", "for-reading"):
        (site.top / name).mkdir(parents=True)
    User(site, "tenant", "--path", "/assigned")
    site.dfs("snapshot", "create", "/past", "once")

    reasons = {"": "top folder", "full": "has files", "assigned": "tenant", "past": "snapshots", home.name: "user 1001"}
    for path, reason in reasons.items():
        created, upload = create_user(admin, f"/{path}")
        assert (upload, created["done"]) == (403, [])
        assert reason in created["warnings"][0]
        assert (site.top / path).stat().st_uid != 2001

    assert create_user(admin, "/for-reading", read_only="on")[0]["done"] == []


def test_a_refused_identity_leaves_no_folder(site, admin, home):
    site.dfs("quota", "set", f"/{home.name}", "--files", 3)
    before = active_names(site)
    for status, change in [
        (409, {"name": "admin"}),
        (400, {"name": "a b"}),
        (400, {"expires": "soon"}),
        (400, {"admin": "on"}),
        (404, {"read_only": "on"}),
        (400, {"path": f"/{home.name}/a/../b"}),
        (507, {"path": f"/{home.name}/a/b/c/d/e"}),
    ]:
        values = {"name": "refused", "path": f"/{home.name}/a/b", "user": "7:7"} | change
        assert send(admin, "POST", "create-identity", **values).status == status, change
        assert os.listdir(home) == []
    assert active_names(site) == before
