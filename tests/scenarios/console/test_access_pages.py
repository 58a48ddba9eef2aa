"""The pages Links, Connect and Identities, and that of a link's recipient."""

import os

import pytest
from playwright.sync_api import expect

from harness.basics import run
from scenarios.gateway.site import HOSTILE, User, further_gateway, start_site

from .access import active_names, ask, send, share
from .browser import choose, click, go, inspect, open_page, picture, row, submit


@pytest.fixture(scope="module")
def site(module_sandbox):
    return start_site(module_sandbox)


def copy(page, subject):
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.evaluate("(window.clipboard ??= navigator.clipboard).writeText('')")
    page.get_by_title(f"Copy {subject}").last.click()
    return page.evaluate("clipboard.readText()")


def save_credential(page, folder):
    with page.expect_download() as saved:
        page.get_by_role("link", name="Download the credential").click()
    saved.value.save_as(folder / saved.value.suggested_filename)


def test_a_file_is_shared_with_a_password_and_withdrawn(browser, page, user, home):
    for name in (HOSTILE, "draft.txt"):
        (home / name).write_text("<script>alert(1)</script>")
    share(user, "/draft.txt")
    (home / "draft.txt").unlink()

    with open_page(browser, user) as own, open_page(browser) as guest:
        choose(own, HOSTILE, "Share")
        inspect(own, "share")
        submit(own, "Create link", password="sé same+")
        url = copy(own, "the link")
        # As without HTTPS.
        own.evaluate("delete Navigator.prototype.clipboard")
        assert copy(own, "the link") == url
        click(own, "Close")

        guest.goto(url)
        guest.get_by_label("Password").fill("wrong")
        click(guest, "Download")
        expect(guest.get_by_role("alert")).to_have_text("The password is wrong.")
        for scheme in ("light", "dark"):
            guest.emulate_media(color_scheme=scheme)
            inspect(guest, f"recipient-{scheme}")

        guest.get_by_label("Password").fill("sé same+")
        with guest.expect_download() as saved:
            click(guest, "Download")
        assert (saved.value.url, saved.value.path().read_text()) == (url, (home / HOSTILE).read_text())

        go(own, "Links")
        expect(row(own, "/draft.txt")).to_contain_text("moved or deleted")
        inspect(own, "links")
        assert copy(own, f"the link to /{HOSTILE}") == url
        click(row(own, f"/{HOSTILE}"), "Withdraw")
        submit(own, "Withdraw")
        guest.goto(url)
        expect(guest.get_by_role("alert")).to_contain_text("withdrawn")

    go(page, "Links")
    page.get_by_role("link", name="Show everyone's").click()
    click(row(page, user.name), "Withdraw")
    submit(page, "Withdraw")
    assert ask(user, "GET", "links")["links"] == []


def test_a_link_shows_that_it_ends_with_its_identity(site, browser, admin, home):
    (home / "file").touch()
    guest = User(site, f"guest-{home.name}", "--path", f"/{home.name}", "--expires", "2h")
    [end] = [row["expires"] for row in ask(admin, "GET", "identities") if row["name"] == guest.name]

    assert share(guest, "/file", expires="1h")["expires"] < end
    link = share(guest, "/file", expires="7d")
    assert link["expires"] == end
    for listing in (ask(guest, "GET", "links"), ask(admin, "GET", "links", all="true")):
        [listed] = [listed for listed in listing["links"] if listed["id"] == link["id"]]
        assert listed["expires"] == end

    with open_page(browser, guest) as page:
        choose(page, "file", "Share")
        submit(page, "Create link")
        expect(page.get_by_role("dialog")).to_contain_text("Your identity expires then")


def test_a_duration_without_a_unit_is_refused(site, page, admin, home):
    (home / "file").touch()
    for method, call, values in [
        ("POST", "share", {"path": f"/{home.name}/file", "expires": 30}),
        ("POST", "create-identity", {"name": "brief", "path": "/", "expires": 30}),
        ("POST", "policy", {"path": f"/{home.name}", "trash": 30}),
        ("POST", "begin-maintenance", {"id": 1, "duration": 30}),
        ("GET", "audit", {"since": 30}),
    ]:
        response = send(admin, method, call, **values)
        assert (response.status, b"needs a unit" in response.data) == (400, True), (call, response.data)
    assert "brief" not in active_names(site)

    go(page, "Audit")
    page.get_by_label("Within").fill("30")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("needs a unit")


@pytest.mark.needs("aws", "rclone", "curl")
def test_the_copied_commands_work_after_a_new_secret(site, browser, user, home):
    (home / "holiday").mkdir()
    computer = site.work / "a computer"
    computer.mkdir()

    def shell(commands):
        """Without the variables that name the cluster and its admin."""
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("DFS_", "AWS_"))}
        return run("sh", "-ec", commands, cwd=computer, env=kept | {"HOME": str(computer)}).stdout

    origin = os.environ["DFS_CONSOLE_URL"].replace("127.0.0.1", "localhost")
    with open_page(browser, user, origin) as page:
        go(page, "Connect")
        assert user.secret not in page.content()
        expect(page.get_by_text("Mount as a user with uid 1001")).to_be_visible()
        click(page, "Show secret")
        expect(page.get_by_role("textbox", name="Secret key")).to_have_value(user.secret)

        click(page, "Replace secret")
        picture(page, "replace-secret")
        submit(page, "Replace")
        assert copy(page, "the secret key") == User(site, user.name).secret != user.secret
        for client in ("S3", "rclone", "WebDAV"):
            commands = copy(page, f"the commands for {client}")
            assert "//localhost:" in commands
            assert "holiday" in shell(commands)

        click(page, "New mount credential")
        page.get_by_label("Computer").fill("laptop")
        submit(page, "Create")
        picture(page, "mount-credential")
        save_credential(page, computer)
        shell(copy(page, "the commands for mounting"))
        assert shell("touch ~/dfs/new; ls ~/dfs; dfs-mount --unmount ~/dfs").split() == ["holiday", "new"]
        assert (home / "new").stat().st_uid == 1001

        click(page, "Close")
        inspect(page, "connect")
        click(page, "Revoke")
        submit(page, "Revoke")
        assert f"{user.name}.mount.laptop" not in active_names(site)

    with further_gateway(site, credential=site.home / "conf/gateway.credential"):
        commands = ask(User(site, user.name), "POST", "connect", origin="http://127.0.0.1:7401")["commands"]
        assert commands["webdav"] is None
        assert "holiday" in shell(commands["rclone"])


def test_a_new_identity_signs_in_and_uploads(site, page):
    go(page, "Identities")
    click(page, "New identity")
    inspect(page, "new-identity")
    submit(page, "Create", name="everywhere", user="1000:1000")
    expect(page.get_by_role("alert")).to_contain_text("cannot upload to /.")
    inspect(page, "identity-with-warning")
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_contain_text("not saved")
    save_credential(page, site.work)
    click(page, "Close")

    click(page, "New identity")
    submit(page, "Create", name="guest", folder="/people/guest", user="1000:1000")
    expect(page.get_by_role("dialog")).to_contain_text("now belongs to user 1000:1000")
    first_secret = copy(page, "the secret key")
    save_credential(page, site.work)
    click(page, "Close")

    click(row(page, "guest"), "Keys")
    click(page, "Replace secret")
    submit(page, "Replace")
    access_key = copy(page, "the access key")
    secret = copy(page, "the secret key")
    click(page, "Close")
    inspect(page, "identities")

    click(page, "Sign out")
    page.get_by_label("Access key").fill(access_key)
    page.get_by_label("Secret key").fill(first_secret)
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("wrong")
    page.get_by_label("Secret key").fill(secret)
    page.keyboard.press("Enter")

    with page.expect_file_chooser() as chooser:
        click(page, "Upload files")
    chooser.value.set_files({"name": "first", "mimeType": "text/plain", "buffer": b"mine"})
    expect(row(page, "first")).to_be_visible()
    expect(page.get_by_role("navigation").get_by_role("link", name="Identities")).to_have_count(0)
    assert site.dfs("--credential", site.work / "guest.credential", "cat", "/first").stdout == "mine"


def test_the_gateway_needs_more_than_the_ordinary_confirmation(site, page, user):
    before = active_names(site)
    go(page, "Identities")
    click(row(page, "gateway"), "Revoke")
    expect(page.get_by_role("dialog")).to_contain_text("would stop for everyone")
    picture(page, "revoke-gateway")
    page.get_by_label("type gateway").fill("yes")
    click(page, "Revoke")
    expect(page.get_by_role("alert")).to_contain_text("was not revoked")
    click(page, "Cancel")

    click(row(page, user.name), "Revoke")
    submit(page, "Revoke")
    assert before - active_names(site) == {user.name}


def test_a_failed_query_is_shown_as_a_failure(page):
    for name in ("links", "connect", "identities"):
        page.route(f"**/api/{name}*", lambda route: route.fulfill(status=503, body=f"No answer to {route.request.url}"))
        page.goto(f"/#{name}/")
        expect(page.get_by_role("alert")).to_contain_text(f"/api/{name}")
