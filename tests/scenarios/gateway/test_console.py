"""The console, as its users click through it. DFS_SCREENSHOTS: a directory for a picture of each page."""

import os
import re
import shutil

import pytest
from playwright.sync_api import expect, sync_playwright

from harness.basics import MIB, PATIENCE, ROOT, need, size, wait_for
from harness.calls import write_synced

from .site import HOSTILE, request, start_site

SVG = (
    '<svg xmlns="http://www.w3.org/2000/svg" width="99" height="99" onload="alert(1)">'
    '<circle cx="50" cy="50" r="40" fill="teal"/></svg>'
)


@pytest.fixture
def site(sandbox):
    need("chromium")
    site = start_site(sandbox, chunkds=3)
    for name in size(["docs", "master", "client"], ["docs"]):
        shutil.copytree(ROOT / name, site.top / name)

    (site.top / "many").mkdir()
    for number in range(150):
        (site.top / f"many/file-{number}").write_bytes(bytes(150 - number))
    return site


@pytest.fixture
def page(site):
    """Signed in as the admin. A script error, an alert or a request to another origin fails the test."""
    surprises = []
    origin = os.environ["DFS_CONSOLE_URL"]
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(viewport={"width": 1280, "height": 900})
        page.set_default_timeout(PATIENCE * 1000)
        expect.set_options(timeout=PATIENCE * 1000)
        page.on("dialog", lambda dialog: (surprises.append(dialog.message), dialog.dismiss()))
        page.on("pageerror", lambda error: surprises.append(error))
        page.on("request", lambda sent: sent.url.startswith(origin) or surprises.append(sent.url))

        page.goto(site.report["sign_in"])
        yield page
        picture(page, "last")
    assert not surprises


def picture(page, name):
    if folder := os.environ.get("DFS_SCREENSHOTS"):
        page.screenshot(path=f"{folder}/{name}.png", caret="initial")


def go(page, name):
    page.get_by_role("navigation").get_by_role("link", name=name).click()
    expect(page.get_by_role("heading", level=1)).to_have_text(name)


def row(page, text):
    return page.get_by_role("row").filter(has=page.get_by_text(text, exact=True))


def click(within, name):
    within.get_by_role("button", name=name, exact=True).last.click()


def submit(page, label, **fields):
    """Fills and confirms the topmost dialog, and waits for the page that follows."""
    box = page.get_by_role("dialog").last
    old = page.query_selector("main > *")
    for name, value in fields.items():
        box.locator(f"[name={name}]").fill(value)
    click(box, label)
    old.wait_for_element_state("hidden")


def test_files_are_uploaded_shared_deleted_and_restored(site, page):
    source = site.work / "source"
    (source / "dropped/below").mkdir(parents=True)
    (source / "dropped/below/file").write_text("dropped")
    # The report makes its folder the largest.
    contents = {
        "report é+%.bin": os.urandom(6 * MIB),
        HOSTILE: b"<script>alert(1)</script>",
        "logo.svg": SVG.encode(),
    }
    for name, content in contents.items():
        (source / name).write_bytes(content)

    with page.expect_file_chooser() as chooser:
        click(page, "Upload files")
    chooser.value.set_files([path for path in source.iterdir() if path.is_file()])

    name = "report é+%.bin"
    data = (source / "report é+%.bin").read_bytes()
    with page.expect_download() as download:
        row(page, name).get_by_role("link", name="Download").click()
    assert download.value.path().read_bytes() == (site.top / name).read_bytes() == data
    assert download.value.suggested_filename == name

    devtools = page.context.new_cdp_session(page)
    dragged = {"items": [], "files": [str(source / "dropped")], "dragOperationsMask": 1}
    for kind in ("dragEnter", "dragOver", "drop"):
        devtools.send("Input.dispatchDragEvent", {"type": kind, "x": 700, "y": 400, "data": dragged})
    expect(row(page, "dropped")).to_be_visible()
    assert (site.top / "dropped/below/file").read_text() == "dropped"
    picture(page, "files")

    click(page, HOSTILE)
    expect(page.locator("dialog pre")).to_have_text("<script>alert(1)</script>")
    picture(page, "preview")

    page.keyboard.press("Escape")
    click(page, "logo.svg")
    expect(page.locator("dialog img")).to_have_js_property("naturalWidth", 99)

    page.keyboard.press("Escape")
    click(row(page, name), "Share")
    submit(page, "Create link")
    assert request("GET", page.get_by_role("textbox", name="Link").input_value()).data == data

    click(page, "Close")
    for deleted in (name, "dropped"):
        click(row(page, deleted), "Delete")
        submit(page, "Delete")
        assert not (site.top / deleted).exists()

    go(page, "Trash")
    picture(page, "trash")
    for deleted in (name, "dropped"):
        click(row(page, f"/{deleted}"), "Restore")
        expect(row(page, f"/{deleted}")).to_have_count(0)

    go(page, "Files")
    click(row(page, name), "Rename")
    submit(page, "Rename", name="a&b")
    click(row(page, "a&b"), "Move")
    submit(page, "Move", folder="/dropped/below")
    assert (site.top / "dropped/below/a&b").read_bytes() == data

    page.get_by_role("link", name="many").click()
    page.get_by_role("link", name="Next").click()
    expect(page.get_by_text("101 to 150 of 150")).to_be_visible()

    page.get_by_role("link", name="Size").click()
    expect(page.get_by_role("row").nth(1)).to_contain_text("file-149")
    go(page, "Space")
    expect(page.get_by_role("row").nth(1)).to_contain_text("dropped")
    picture(page, "space")


def test_snapshots_and_versions_are_restored(site, page):
    (site.top / "logo.svg").write_text(SVG)
    go(page, "Storage")
    click(page, "Change policy")
    submit(page, "Save", versions="3")
    click(page, "Set this folder's quota")
    submit(page, "Save", bytes="2GiB")
    assert site.json("du", "/")["quota_bytes"] == 2 << 30

    for text in ("first", "second"):
        (site.top / "notes").write_text(text)
    click(page, "Take a snapshot")
    submit(page, "Take", name="monday")
    picture(page, "storage")

    (site.top / "logo.svg").unlink()
    click(row(page, "monday"), "Restore")
    submit(page, "Restore")
    assert (site.top / "logo.svg").read_text() == SVG

    go(page, "Files")
    click(row(page, "notes"), "Versions")
    click(page.get_by_role("dialog"), "Restore")
    submit(page, "Restore")
    assert (site.top / "notes").read_text() == "first"


def test_the_time_in_the_trash_needs_a_unit(page):
    go(page, "Storage")
    click(page, "Change policy")
    page.get_by_label("Time in the trash").fill("7")
    assert page.locator("dialog input:invalid").count() == 1

    click(page.get_by_role("dialog"), "Save")
    submit(page, "Save", trash="7d")
    expect(page.get_by_text("168 h")).to_be_visible()


def test_erasure_coding_is_set_and_shown(site, page):
    go(page, "Storage")
    click(page, "Change policy")
    picture(page, "policy")

    submit(page, "Save", erasure="2+1")
    expect(page.get_by_text("2+1")).to_be_visible()
    click(page, "Change policy")
    submit(page, "Save", erasure="off")
    site.json("put", ROOT / "Cargo.lock", "/coded")
    site.json("set", "--erasure", "2+1", "--after", "0s", "--wait", "/coded")
    go(page, "Cluster")
    expect(page.locator("section", has_text="Data by form")).to_contain_text("2+1")

    page.locator("section", has_text="Conversions").scroll_into_view_if_needed()
    picture(page, "forms")


def test_a_dead_daemon_is_shown_and_its_drain_is_audited(site, page):
    write_synced(site.top / HOSTILE, b"text")
    go(page, "Cluster")
    expect(page.get_by_text("Healthy")).to_be_visible()

    def write_and_see_a_peak():
        site.dfs("bench", "--size", size("40M", "8M"), "--files", "30", site.top / "many")
        page.wait_for_timeout(1000)
        return re.search("peak [1-9]", page.locator("section", has_text="Throughput").text_content())

    for _ in range(14 if "DFS_SCREENSHOTS" in os.environ else 1):
        wait_for("the chart shows the throughput", write_and_see_a_peak)
    picture(page, "cluster")

    site.kill("chunkd-2")
    expect(row(page, "chunkd-2").get_by_text("dead")).to_have_css("color", "rgb(196, 38, 46)")
    expect(page.get_by_text("Degraded")).to_be_visible()

    click(row(page, "chunkd-2"), "Drain")
    submit(page, "Drain")
    click(page, "Switch between light and dark")
    picture(page, "degraded")

    go(page, "Audit")
    expect(page.get_by_role("row").filter(has_text="drain node")).to_contain_text("admin")
    picture(page, "audit")

    page.get_by_label("Path").fill(f"/{HOSTILE}")
    page.keyboard.press("Enter")
    expect(page.get_by_role("row").nth(1)).to_contain_text(HOSTILE)


def test_pages_fit_a_phone_and_a_new_identity_signs_in(site, page):
    # Every table has a row.
    write_synced(site.top / HOSTILE, b"text")
    site.dfs("rm", "/many/file-0")
    site.dfs("quota", "set", "/", "--bytes", "2GiB")
    site.dfs("snapshot", "create", "/", "monday")

    go(page, "Identities")
    click(page, "New identity")
    submit(page, "Create", name="guest", folder="/docs", user="1000:1000")
    keys = {label: page.get_by_label(label).input_value() for label in ("Access key", "Secret key")}
    click(page, "Close")
    picture(page, "identities")

    page.set_viewport_size({"width": 390, "height": 800})
    for name in ("Files", "Space", "Trash", "Cluster", "Audit", "Identities", "Storage"):
        go(page, name)
        expect(page.locator("html")).to_have_js_property("scrollWidth", 390)
        picture(page, f"narrow-{name}")

    click(page, "Sign out")
    page.get_by_label("Access key").fill(keys["Access key"])
    page.get_by_label("Secret key").fill("wrong")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("wrong")
    picture(page, "narrow-sign-in")

    page.get_by_label("Secret key").fill(keys["Secret key"])
    page.keyboard.press("Enter")
    expect(row(page, "TESTING.md")).to_be_visible()
    expect(page.get_by_role("navigation").get_by_role("link")).to_have_text(["Files", "Space", "Trash"])
