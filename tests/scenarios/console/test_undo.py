"""The console promises only what the trash keeps, asks before it destroys data, and restores homes."""

import os
import time

import pytest
from playwright.sync_api import expect

from harness.basics import MIB, run, wait_for
from harness.calls import write_synced
from scenarios.gateway.site import User

from .browser import choose, click, inspect, open_page, row
from .trees import ok, plant, refusal, tree

GAPS = {
    "dfs quota set {} --bytes 1GiB --history 1MiB": "room for 1 MiB of 2",
    "dfs quota set / --user 1001 --bytes 1GiB --history 1MiB": "too little room",
    "dfs set --trash off {}/work/deep": "the trash is off for 2 of the files",
    "chown 0 work/deep/file": "other users own 1 of the files",
}


@pytest.fixture
def own(browser, user):
    with open_page(browser, user) as page:
        yield page


@pytest.mark.parametrize("gap", GAPS)
def test_a_delete_promises_no_undo_that_would_lack_files(site, home, own, gap):
    plant(home, "work/file", "work/deep/file")
    run("sh", "-ec", gap.format(f"/{home.name}"), cwd=home)
    (home / "work/deep/file").write_bytes(bytes(2 * MIB))
    own.reload()

    try:
        click(row(own, "work"), "Delete")
        expect(own.get_by_role("dialog")).to_contain_text(GAPS[gap])
        expect(own.get_by_role("dialog")).not_to_contain_text("The trash keeps")
        # The notice may be gone by the time that the page is drawn again.
        click(own.get_by_role("dialog"), "Delete")
        expect(own.get_by_text("Your trash does not keep all of it")).to_be_visible()
        expect(own.get_by_role("button", name="Undo")).to_have_count(0)
    finally:
        site.dfs("quota", "rm", "/", "--user", 1001, check=False)


def test_a_lower_quota_asks_before_it_deletes_history(site, home, page):
    path = f"/{home.name}"
    site.dfs("quota", "set", path, "--bytes", "1GiB")
    write_synced(home / "file", bytes(2 * MIB))
    site.dfs("rm", f"{path}/file")
    wait_for("it is charged", lambda: site.json("quota", "ls", path)[0]["history_bytes"])

    page.goto(f"/#storage{path}")
    click(page, "Set this folder's quota")
    page.get_by_label("Size").fill("1MiB")
    click(page.get_by_role("dialog"), "Save")
    question = page.get_by_role("dialog", name="Save anyway?")
    expect(question).to_contain_text("room for 1 MiB of 2 MiB")
    assert site.json("du", path)["quota_bytes"] == 1 << 30

    click(question, "Save anyway")
    wait_for("the quota is set", lambda: site.json("du", path)["quota_bytes"] == MIB)


def test_a_running_action_cannot_be_cancelled(home, own):
    plant(home, "file")
    own.reload()
    held = []
    own.route("**/api/delete-entries", lambda route: held.append(route))

    click(row(own, "file"), "Delete")
    box = own.get_by_role("dialog")
    expect(box).to_contain_text("The trash keeps deleted files for 24 h.")
    click(box, "Delete")
    wait_for("the request is held", lambda: own.wait_for_timeout(10) or held)

    expect(box.get_by_role("button", name="Cancel")).to_be_disabled()
    for _ in range(2):
        own.keyboard.press("Escape")
    expect(box).to_be_visible()
    held[0].continue_()
    expect(own.get_by_text("Deleted file.")).to_be_visible()


def test_a_restore_asks_before_it_destroys_newer_files(site, home, user, own):
    plant(home, "work/file")
    ok(user, "POST", "create-snapshot", path="/work", id="monday")
    site.dfs("quota", "set", f"/{home.name}", "--bytes", "1GiB", "--history", "1MiB")
    write_synced(home / "work/file", bytes(2 * MIB))
    assert user.api("POST", "restore", path="/work", id="monday").status == 428

    own.reload()
    choose(own, "work", "Snapshots")
    click(own.get_by_role("dialog"), "Restore")
    click(own.get_by_role("dialog").last, "Restore")
    question = own.get_by_role("dialog", name="Restore anyway?")
    expect(question).to_contain_text("deleted for good")
    inspect(own, "restore-anyway")
    assert (home / "work/file").stat().st_size == 2 * MIB

    click(question, "Restore anyway")
    expect(own.get_by_text("Restored.")).to_be_visible()
    assert (home / "work/file").read_text() == "work/file"


def test_an_alert_that_protects_history_beyond_its_allowance_is_cleared_only_by_force(site, home, admin):
    site.dfs("quota", "set", f"/{home.name}", "--bytes", "1GiB")
    victims = [f"file-{number}" for number in range(520)]
    plant(home, "first", "second", *victims)
    site.dfs("sync", site.top)

    # An operator's alerts count in no allowance.
    tenant = User(site, f"tenant-{home.name}", "--path", f"/{home.name}")
    mount = site.mount("tenant", f"credential={site.work / tenant.name}.credential")
    run("rm", "first", "second", cwd=mount)
    for name in victims:
        (mount / name).write_text("encrypted")
        (mount / name).rename(mount / f"{name}.locked")

    def alerts():
        return [alert for alert in site.json("alerts") if alert["open"]]

    [alert] = wait_for("an alert is raised", alerts)
    assert "alert" in refusal(admin, "POST", "empty-trash", path=f"/{home.name}")
    site.dfs("quota", "set", f"/{home.name}", "--history-rows", 1, "--force")
    assert admin.api("POST", "clear-alert", id=alert["id"]).status == 428
    ok(admin, "POST", "clear-alert", id=alert["id"], force="true")
    assert alerts() == []


def names(user):
    return [entry["name"] for entry in ok(user, "GET", "files", path="/")["entries"]]


@pytest.fixture
def homes(site):
    """A directory with the home `ann`, which has a file."""
    homes = site.top / f"homes-{os.urandom(4).hex()}"
    (homes / "ann").mkdir(parents=True)
    os.chown(homes / "ann", 1001, 1001)
    plant(homes / "ann", "notes")
    return homes


@pytest.fixture
def ann(site, homes):
    ann = User(site, homes.name, "--path", f"/{homes.name}/ann", "--user", "1001:1001")
    assert names(ann) == ["notes"]
    return ann


def test_a_user_gets_into_a_home_whose_delete_was_undone(site, admin, homes, ann):
    mount = site.mount("ann", f"credential={site.work / ann.name}.credential")
    assert os.listdir(mount) == ["notes"]

    [deleted] = ok(admin, "POST", "delete-entries", path=f"/{homes.name}", name="ann")
    ok(admin, "POST", "restore-trash", **deleted)
    assert names(ann) == ["notes"]
    assert ann.dav("PUT", "/new", b"new").status == 201
    assert tree(homes) == ["ann", "ann/new", "ann/notes"]
    wait_for("the mount shows it", lambda: run("ls", mount, check=False).stdout == "new\nnotes\n")


@pytest.mark.parametrize(
    "commands",
    [
        "rm -r ann; sync .; dfs trash restore {0}/ann",
        "dfs rm -r {0}/ann; dfs trash restore {0}/ann/notes",
        "dfs rm -r {0}/ann; dfs trash restore {0}/ann --to {0}/renamed",
        "rm -r ann; dfs snapshot restore {0} before",
        "rm -r ann; dfs snapshot restore {0} before --to {0}/copy; dfs snapshot restore {0} before ann/notes; "
        "touch copy/ann/copied",
        "mkdir z; mv ann z; dfs snapshot restore {0} before",
        "dfs rm -r {0}/ann; dfs trash restore {0}/ann; rm -r ann; dfs snapshot restore {0} before",
    ],
)
def test_every_restore_lets_the_user_in_again(site, homes, ann, commands):
    site.dfs("snapshot", "create", f"/{homes.name}", "before")
    run("sh", "-ec", commands.format(f"/{homes.name}"), cwd=homes)
    assert names(ann) == ["notes"]


@pytest.mark.parametrize("has_identity", [False, True])
def test_a_new_folder_of_the_same_name_does_not_become_the_home(site, admin, homes, ann, has_identity):
    site.dfs("snapshot", "create", f"/{homes.name}", "before")
    [deleted] = ok(admin, "POST", "delete-entries", path=f"/{homes.name}", name="ann")
    (homes / "ann").mkdir()
    os.chown(homes / "ann", 1001, 1001)
    if has_identity:
        User(site, f"{homes.name}-new", "--path", f"/{homes.name}/ann")
    else:
        plant(homes / "ann", "other")
    before = tree(homes)

    assert "rename that first" in refusal(admin, "POST", "restore-trash", **deleted)
    assert "rename that first" in refusal(admin, "POST", "restore", path=f"/{homes.name}", id="before")
    assert tree(homes) == before
    assert ann.dav("GET", "/other").status != 200

    (homes / "ann").rename(homes / "new")
    ok(admin, "POST", "restore-trash", **deleted)
    assert names(ann) == ["notes"]


def test_another_user_cannot_give_an_identity_a_home(site, homes, ann):
    homes.chmod(0o777)
    site.dfs("snapshot", "create", f"/{homes.name}", "before")
    site.dfs("rm", "-r", f"/{homes.name}/ann")

    stranger = User(site, f"{homes.name}-stranger", "--user", "1002:1002")
    assert "stay locked out" in refusal(stranger, "POST", "restore", path=f"/{homes.name}", id="before")
    assert ann.dav("GET", "/notes").status != 200


def test_no_request_fails_while_the_gateway_follows_a_restored_home(admin, homes, ann):
    [deleted] = ok(admin, "POST", "delete-entries", path=f"/{homes.name}", name="ann")
    ann.api("GET", "files", path="/")
    ok(admin, "POST", "restore-trash", **deleted)

    # The gateway confirms an identity every two seconds, and this upload outlasts that.
    def slowly():
        for _ in range(8):
            time.sleep(0.5)
            assert names(ann) == ["notes"]
            yield b"x"

    assert ann.dav("PUT", "/slow", slowly()).status == 201
