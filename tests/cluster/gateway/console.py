"""The console, as its users click through it. usage: console.py WORK"""

import os
import re
import shutil
from pathlib import Path

from playwright.sync_api import expect, sync_playwright
from site_under_test import HOME, HOSTILE, MIB, TOP, dfs, kill, request, site

from loopback import step

ROOT = Path(__file__).parents[3]
SVG = '<svg xmlns="http://www.w3.org/2000/svg" width="99" height="99" onload="alert(1)"><circle cx="50" cy="50" r="40" fill="teal"/></svg>'


def picture(name):
    if folder := os.environ.get("DFS_SCREENSHOTS"):
        page.screenshot(path=f"{folder}/{name}.png", caret="initial")


def go(name):
    page.get_by_role("navigation").get_by_role("link", name=name).click()
    expect(page.get_by_role("heading", level=1)).to_have_text(name)


def row(text):
    return page.get_by_role("row").filter(has=page.get_by_text(text, exact=True))


def click(name, within=None):
    (within or page).get_by_role("button", name=name, exact=True).last.click()


def submit(label, **fields):
    """Fills and confirms the topmost dialog, and waits for the page that follows."""
    box, old = page.get_by_role("dialog").last, page.query_selector("main > *")
    for name, value in fields.items():
        box.locator(f"[name={name}]").fill(value)
    click(label, box)
    old.wait_for_element_state("hidden")


def files():
    source = HOME / "source"
    (source / "dropped/below").mkdir(parents=True)
    (source / "dropped/below/file").write_text("dropped")
    for name, content in {"report é+%.bin": os.urandom(3 * MIB), HOSTILE: b"<script>alert(1)</script>", "logo.svg": SVG.encode()}.items():
        (source / name).write_bytes(content)
    with page.expect_file_chooser() as chooser:
        click("Upload files")
    chooser.value.set_files([path for path in source.iterdir() if path.is_file()])
    name, data = "report é+%.bin", (source / "report é+%.bin").read_bytes()
    with page.expect_download() as download:
        row(name).get_by_role("link", name="Download").click()
    assert download.value.path().read_bytes() == (TOP / name).read_bytes() == data and download.value.suggested_filename == name
    devtools, dragged = page.context.new_cdp_session(page), {"items": [], "files": [str(source / "dropped")], "dragOperationsMask": 1}
    for kind in ("dragEnter", "dragOver", "drop"):
        devtools.send("Input.dispatchDragEvent", {"type": kind, "x": 700, "y": 400, "data": dragged})
    expect(row("dropped")).to_be_visible()
    assert (TOP / "dropped/below/file").read_text() == "dropped"
    picture("files")
    click(HOSTILE)
    expect(page.locator("dialog pre")).to_have_text("<script>alert(1)</script>")
    picture("preview")
    page.keyboard.press("Escape")
    click("logo.svg")
    expect(page.locator("dialog img")).to_have_js_property("naturalWidth", 99)
    page.keyboard.press("Escape")
    click("Share", row(name))
    submit("Create link")
    assert request("GET", page.get_by_role("textbox", name="Link").input_value()).data == data
    click("Close")
    for deleted in (name, "dropped"):
        click("Delete", row(deleted))
        submit("Delete")
        assert not (TOP / deleted).exists()
    go("Trash")
    picture("trash")
    for deleted in (name, "dropped"):
        click("Restore", row(f"/{deleted}"))
        expect(row(f"/{deleted}")).to_have_count(0)
    go("Files")
    click("Rename", row(name))
    submit("Rename", name="a&b")
    click("Move", row("a&b"))
    submit("Move", folder="/dropped/below")
    assert (TOP / "dropped/below/a&b").read_bytes() == data
    page.get_by_role("link", name="many").click()
    page.get_by_role("link", name="Next").click()
    expect(page.get_by_text("101 to 150 of 150")).to_be_visible()
    page.get_by_role("link", name="Size").click()
    expect(page.get_by_role("row").nth(1)).to_contain_text("file-149")
    go("Space")
    expect(page.get_by_role("row").nth(1)).to_contain_text("dropped")
    picture("space")


def storage_and_history():
    go("Storage")
    click("Change policy")
    submit("Save", versions="3")
    click("Set this folder's quota")
    submit("Save", bytes="2GiB")
    assert dfs("du", "/")["quota_bytes"] == 2 << 30
    for text in ("first", "second"):
        (TOP / "notes").write_text(text)
    click("Take a snapshot")
    submit("Take", name="monday")
    picture("storage")
    (TOP / "logo.svg").unlink()
    click("Restore", row("monday"))
    submit("Restore")
    assert (TOP / "logo.svg").read_text() == SVG
    go("Files")
    click("Versions", row("notes"))
    click("Restore", page.get_by_role("dialog"))
    submit("Restore")
    assert (TOP / "notes").read_text() == "first"


def storage_forms():
    go("Storage")
    click("Change policy")
    picture("policy")
    submit("Save", erasure="2+1")
    expect(page.get_by_text("2+1")).to_be_visible()
    click("Change policy")
    submit("Save", erasure="off")
    dfs("put", ROOT / "Cargo.lock", "/coded")
    dfs("set", "--erasure", "2+1", "--after", "0s", "--wait", "/coded")
    go("Cluster")
    expect(page.locator("section", has_text="Data by form")).to_contain_text("2+1")
    page.locator("section", has_text="Conversions").scroll_into_view_if_needed()
    picture("forms")


def cluster():
    go("Cluster")
    expect(page.get_by_text("Healthy")).to_be_visible()
    for _ in range(14 if "DFS_SCREENSHOTS" in os.environ else 2):
        dfs("bench", "--size", "40M", "--files", "30", TOP / "many")
        page.wait_for_timeout(1000)
    expect(page.locator("section", has_text="Throughput")).to_contain_text(re.compile("peak [1-9]"))
    picture("cluster")
    kill("chunkd-2")
    expect(row("chunkd-2").get_by_text("dead")).to_have_css("color", "rgb(196, 38, 46)")
    expect(page.get_by_text("Degraded")).to_be_visible()
    click("Drain", row("chunkd-2"))
    submit("Drain")
    click("Switch between light and dark")
    picture("degraded")
    go("Audit")
    expect(page.get_by_role("row").filter(has_text="drain node")).to_contain_text("admin")
    picture("audit")
    page.get_by_label("Path").fill(f"/{HOSTILE}")
    page.keyboard.press("Enter")
    expect(page.get_by_role("row").nth(1)).to_contain_text(HOSTILE)


def identities():
    go("Identities")
    click("New identity")
    submit("Create", name="guest", folder="/docs", user="1000:1000")
    keys = {label: page.get_by_label(label).input_value() for label in ("Access key", "Secret key")}
    click("Close")
    picture("identities")
    page.set_viewport_size({"width": 390, "height": 800})
    for name in ("Files", "Space", "Trash", "Cluster", "Audit", "Identities", "Storage"):
        go(name)
        expect(page.locator("html")).to_have_js_property("scrollWidth", 390)
        picture(f"narrow-{name}")
    click("Sign out")
    page.get_by_label("Access key").fill(keys["Access key"])
    page.get_by_label("Secret key").fill("wrong")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("wrong")
    picture("narrow-sign-in")
    page.get_by_label("Secret key").fill(keys["Secret key"])
    page.keyboard.press("Enter")
    expect(row("TESTING.md")).to_be_visible()
    expect(page.get_by_role("navigation").get_by_role("link")).to_have_text(["Files", "Space", "Trash"])


# Chromium names downloads in the locale's encoding.
os.environ["LC_ALL"] = "C.UTF-8"
with site() as started, sync_playwright() as playwright:
    for name in ("docs", "master", "client"):
        shutil.copytree(ROOT / name, TOP / name)
    (TOP / "many").mkdir()
    for number in range(150):
        (TOP / f"many/file-{number}").write_bytes(bytes(150 - number))
    page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page(viewport={"width": 1280, "height": 900})
    expect.set_options(timeout=30_000)
    surprises = []
    page.on("dialog", lambda dialog: (surprises.append(dialog.message), dialog.dismiss()))
    page.on("pageerror", lambda error: surprises.append(error))
    page.on("request", lambda sent: sent.url.startswith(os.environ["DFS_CONSOLE_URL"]) or surprises.append(sent.url))
    page.goto(started["sign_in"])
    try:
        for part in (files, storage_and_history, storage_forms, cluster, identities):
            step(part.__name__.replace("_", " "))
            part()
    finally:
        picture("last")
        assert not surprises, surprises
