"""The forms that add a user and change an identity."""

import os

from playwright.sync_api import expect

from harness.basics import wait_for
from scenarios.gateway.site import User

from .access import ask, download, send, share
from .browser import click, go, inspect, row, submit


def test_one_form_adds_a_user_and_another_changes_the_groups(site, page):
    go(page, "Identities")
    click(page, "New user")
    inspect(page, "new-user")
    submit(page, "Add", name="ann", quota="1GiB", teams="physics")
    expect(page.get_by_role("dialog")).to_contain_text("with the home /home/ann. Teams: physics.")
    with page.expect_download():
        page.get_by_role("link", name="Download the credential").click()
    click(page, "Close")

    [ann] = site.json("user", "ls")
    assert (ann["teams"], ann["quota_bytes"], ann["identity"]) == (["physics"], 1 << 30, True)

    click(row(page, "ann"), "Change")
    inspect(page, "change-identity")
    submit(page, "Change", groups="4100, root")
    expect(row(page, "ann")).to_contain_text(f"{ann['uid']}:4100,root")


def test_sessions_links_and_mount_credentials_lose_a_group(site, admin):
    ask(admin, "POST", "add-user", name="bob", teams="biology")
    bob = User(site, "bob")
    assert send(bob, "POST", "add-user", name="eve").status == 403
    assert send(admin, "POST", "add-user", name="admin").status == 409

    (site.top / "teams/biology/plan").write_text("secret")
    link = share(bob, "/teams/biology/plan")
    credential = site.work / "bob-pc.credential"
    credential.write_text(ask(bob, "POST", "create-mount-credential", label="pc")["credential"])

    def reaches():
        in_console = send(bob, "GET", "content", path="/teams/biology/plan").status == 200
        by_credential = site.succeeds("--credential", credential, "cat", "/teams/biology/plan")
        return [in_console, download(link) == b"secret", by_credential]

    assert reaches() == [True] * 3
    site.dfs("access", "set", "bob", "--remove-group", "biology")
    wait_for("all have lost the group", lambda: not any(reaches()), seconds=10)
    site.refused(1, "is a mount credential", "access", "set", "bob.mount.pc", "--add-group", "biology")

    ask(admin, "POST", "change-identity", name="bob", path="/home/bob")
    assert send(bob, "PUT", "content", path="/note").status == 200
    assert site.dfs("--credential", credential, "ls", "/").stdout == "note\n"


def test_a_replaced_key_raises_no_alert_for_its_mounts(site, admin):
    ask(admin, "POST", "add-user", name="cleo")
    cleo = User(site, "cleo")
    credential = site.work / "cleo-pc.credential"
    credential.write_text(ask(cleo, "POST", "create-mount-credential", label="pc")["credential"])
    os.listdir(site.mount("cleo", f"credential={credential}"))

    ask(cleo, "POST", "replace-secret")
    wait_for("the mount was refused", lambda: "cleo.mount.pc was revoked" in site.dfs("audit").stdout)

    # The detector examines the records in order.
    User(site, "former", "--read-only")
    site.dfs("access", "revoke", "former")
    site.refused(1, "revoked", "--credential", site.work / "former.credential", "ls", "/")
    wait_for("an alert is raised", lambda: "former" in site.dfs("alerts").stdout)
    assert [alert["identity"] for alert in site.json("alerts")] == ["former"]
