"""The pages Files, Space, Trash and Storage, as their users click through them."""

import os
import re
import wave
import zipfile
from urllib.parse import parse_qs, urlsplit

import pytest
from playwright.sync_api import expect

from harness.basics import MIB, ROOT, wait_for
from harness.calls import write_synced
from scenarios.gateway.site import HOSTILE, User

from .browser import choose, click, go, inspect, open_page, row, select, submit
from .trees import ok, plant, refusal, tree

SVG = (
    '<svg xmlns="http://www.w3.org/2000/svg" width="99" height="99" onload="alert(1)">'
    '<circle cx="50" cy="50" r="40" fill="teal"/></svg>'
)
SCRIPT = "<script>alert(1)</script>"
LONG = "A_long_name_without_any_space_" * 4
RECORD_VIDEO = """async () => {
  const canvas = document.createElement("canvas");
  const paint = setInterval(() => canvas.getContext("2d").fillRect(0, 0, 9, 9), 20);
  const recorder = new MediaRecorder(canvas.captureStream(), { mimeType: "video/webm" });
  const parts = [];
  recorder.ondataavailable = ({ data }) => data.size && parts.push(data) === 3 && recorder.stop();
  recorder.start(100);
  await new Promise((resolve) => (recorder.onstop = resolve));
  clearInterval(paint);
  return [...new Uint8Array(await new Blob(parts).arrayBuffer())];
}"""


@pytest.fixture
def own(browser, user):
    """The page of the user who is confined to `home`."""
    with open_page(browser, user) as page:
        yield page


def upload(page, *paths):
    with page.expect_file_chooser() as chooser:
        click(page, "Upload files")
    chooser.value.set_files(paths)


def download(page, within):
    with page.expect_download() as started:
        click(within, "Download")
    return started.value


def test_files_are_uploaded_renamed_and_downloaded(site, home, own):
    name = "report é+%&#.bin"
    source = site.work / "source"
    source.mkdir()
    plant(source, name, HOSTILE, LONG, "dropped/below/file")

    upload(own, source / name, source / HOSTILE, source / LONG)
    fetched = download(own, row(own, name))
    assert fetched.suggested_filename == fetched.path().read_text() == (home / name).read_text() == name

    devtools = own.context.new_cdp_session(own)
    dragged = {"items": [], "files": [str(source / "dropped")], "dragOperationsMask": 1}
    for kind in ("dragEnter", "dragOver", "drop"):
        devtools.send("Input.dispatchDragEvent", {"type": kind, "x": 700, "y": 400, "data": dragged})
    expect(row(own, "dropped")).to_be_visible()
    assert tree(home) == tree(source)
    inspect(own, "files")

    (source / name).write_text("newer")
    upload(own, source / name)
    expect(own.get_by_role("dialog")).to_contain_text(name)
    submit(own, "Replace")
    choose(own, name, "Rename")
    submit(own, "Rename", name=LONG)
    expect(own.get_by_role("alert")).to_have_text(f"Already exists: /{LONG}")
    submit(own, "Rename", name="a&b")
    assert (home / "a&b").read_text() == "newer"

    go(own, "Space")
    expect(own.get_by_role("row").nth(1)).to_contain_text(LONG)
    inspect(own, "space")

    click(own, "Sign out")
    expect(own.get_by_label("Secret key")).to_be_visible()
    inspect(own, "sign-in")


def test_several_entries_are_found_copied_moved_and_zipped(home, own):
    plant(home, "a+b é", "docs/Résumé.txt", "docs/old/resume 2", "to/inner/x")
    own.reload()
    bar = select(own, "a+b é", "docs")
    inspect(own, "selection")
    assert zipfile.ZipFile(download(own, bar).path()).read("docs/old/resume 2") == b"docs/old/resume 2"

    click(bar, "Copy")
    click(own.get_by_role("dialog"), "to")
    expect(own.get_by_role("button", name="inner")).to_be_visible()
    inspect(own, "picker")
    submit(own, "Copy here")
    assert tree(home / "to/docs") == tree(home / "docs")
    assert (home / "to/a+b é").exists()

    own.get_by_role("link", name="docs").click()
    expect(row(own, "old")).to_be_visible()
    own.get_by_role("searchbox").fill("resume")
    click(own, "Search")
    expect(own.get_by_text("2 results")).to_be_visible()
    inspect(own, "search")

    click(select(own, "all shown"), "Move")
    click(own, "Up")
    submit(own, "Move here")
    assert tree(home / "docs") == ["old"]
    assert (home / "resume 2").exists()


def test_deletes_are_undone_and_the_trash_is_emptied(home, own):
    plant(home, LONG, "folder/a/b/file", "folder/c/file", "folder/file")
    before = tree(home)
    own.reload()
    click(select(own, "all shown"), "Delete")
    submit(own, "Delete")
    assert tree(home) == []

    held = []
    own.route("**/api/restore-trash", lambda route: route.continue_() if held else held.append(route))
    click(own, "Undo")
    expect(own.get_by_text("Keep this page open")).to_be_visible()
    assert not own.evaluate("dispatchEvent(new Event('beforeunload', { cancelable: true }))")
    wait_for("the request is held", lambda: own.wait_for_timeout(10) or held)[0].continue_()
    expect(row(own, "folder")).to_be_visible()
    assert tree(home) == before

    click(select(own, "all shown"), "Delete")
    submit(own, "Delete")
    go(own, "Trash")
    expect(own.locator("tbody .name")).to_have_text(["/folder", f"/{LONG}"])
    inspect(own, "trash")

    click(row(own, "/folder"), "Restore as…")
    submit(own, "Restore", name="again")
    assert tree(home) == [name.replace("folder", "again") for name in before[1:]]

    click(own, "Empty the trash")
    submit(own, "Delete for good")
    expect(own.get_by_text("The trash is empty.")).to_be_visible()


def test_a_tab_does_not_act_as_whoever_signs_in_next(site, home, own, admin):
    plant(home, "notes")
    (site.top / "notes").touch()
    own.reload()
    click(row(own, "notes"), "Delete")
    expect(own.get_by_role("dialog")).to_be_visible()

    assert own.request.post("/api/sign-in", form=admin.keys, headers={"X-DFS-Console": "1"}).ok
    click(own.get_by_role("dialog"), "Delete")
    expect(own.get_by_role("link", name="Identities")).to_be_visible()
    assert (site.top / "notes").exists()


def test_previews_show_files_and_run_none(home, own):
    (home / "1.svg").write_text(SVG)
    (home / "2.html").write_text(SCRIPT, encoding="utf-16")
    with wave.open(str(home / "3.wav"), "wb") as sound:
        sound.setparams((1, 1, 8000, 0, "NONE", ""))
        sound.writeframes(bytes(16000))
    (home / "4.webm").write_bytes(bytes(own.evaluate(RECORD_VIDEO)))
    (home / "5.pdf").write_bytes(own.pdf())
    (home / "6.pdf").write_text(SCRIPT)
    (home / f"{LONG}.png").write_bytes((ROOT / "docs/console.png").read_bytes())

    own.get_by_role("link", name="Gallery").click()
    expect(own.locator(".gallery img").first).to_have_js_property("naturalWidth", 99)
    inspect(own, "gallery")

    click(own, "1.svg")
    for element, name, value in [
        ("img", "naturalWidth", 99),
        ("pre", "textContent", SCRIPT),
        ("audio", "duration", 2),
        ("video", "videoWidth", 300),
    ]:
        expect(own.locator(f"dialog {element}")).to_have_js_property(name, value)
        own.keyboard.press("ArrowRight")

    def viewer():
        own.wait_for_timeout(100)
        return next((frame for frame in own.frames if frame.url.startswith("chrome-extension:")), None)

    expect(wait_for("the PDF viewer starts", viewer).locator("#pagelength")).to_have_text("1")
    inspect(own, "preview")

    click(own, "Next")
    expect(own.locator("iframe[title='6.pdf']")).to_have_js_property("contentDocument.contentType", "application/pdf")
    with own.expect_download():
        own.evaluate("location.assign('/api/content?path=/1.svg')")


def test_details_name_the_owner_where_the_gateway_knows_it(home, page):
    plant(home, "file")
    os.chown(home / "file", 0, 471_100)
    page.goto(f"/#files/{home.name}")
    choose(page, "file", "Details")
    expect(page.locator("[name=uid]")).to_have_value("root")
    expect(page.locator("[name=gid]")).to_have_value("471100")

    submit(page, "Save", uid="471100", gid="root")
    choose(page, "file", "Details")
    expect(page.locator("[name=uid]")).to_have_value("471100")
    expect(page.locator("[name=gid]")).to_have_value("root")


def test_permissions_and_policy_are_changed(home, page):
    plant(home, LONG)
    page.goto(f"/#files/{home.name}")
    choose(page, LONG, "Details")
    page.get_by_role("group", name="Others").get_by_label("Read").uncheck()
    inspect(page, "details")
    submit(page, "Save", uid="7")
    changed = (home / LONG).stat()
    assert (changed.st_uid, changed.st_gid, changed.st_mode) == (7, 1001, 0o100640)

    choose(page, LONG, "Details")
    page.get_by_label("Mode").fill("0600")
    click(page, "Change policy")
    submit(page, "Save", versions="3")
    expect(page.locator("dt:text('Versions') + dd")).to_have_text("3")
    expect(page.get_by_label("Mode")).to_have_value("0600")
    page.go_back()
    expect(page.get_by_role("dialog")).to_have_count(0)
    page.go_forward()

    (home / LONG).write_text("second")
    choose(page, LONG, "Versions")
    click(page.get_by_role("dialog"), "Restore")
    submit(page, "Restore")
    assert (home / LONG).read_text() == LONG


def test_storage_is_managed_and_a_snapshot_offers_no_changes(site, home, page):
    plant(home, "file")
    page.goto(f"/#storage/{home.name}")
    click(page, "Change policy")
    page.get_by_label("Time in the trash").fill("7")
    assert page.locator("dialog input:invalid").count() == 1
    submit(page, "Save", trash="7d", erasure="2+1")
    expect(page.locator(".tiles strong")).to_contain_text(["2+1", "168 h"])

    click(page, "Set this folder's quota")
    submit(page, "Save", bytes="2GiB")
    assert site.json("du", f"/{home.name}")["quota_bytes"] == 2 << 30

    click(page, "Take a snapshot")
    submit(page, "Take", name="monday")
    inspect(page, "storage")
    (home / "file").unlink()
    click(row(page, "monday"), "Restore")
    submit(page, "Restore")
    assert tree(home) == ["file"]

    page.get_by_role("link", name="monday").click()
    click(row(page, "file"), "More")
    expect(page.locator("dialog button")).to_have_text(["Download", "Share", "Copy", "Details"])
    expect(page.locator("button", has_text="Upload")).to_have_count(0)


def test_a_large_folder_scrolls_sorts_and_is_measured(home, own):
    (home / "many").mkdir()
    for number in range(20_001):
        os.mknod(home / f"many/img{number}")
    write_synced(home / "many/img777", b"the largest")

    own.goto("/#files/many")
    expect(own.get_by_text("20,001 items", exact=True)).to_be_visible()
    own.route(re.compile("after="), lambda route: route.fulfill(status=503, body="No leader."), times=1)
    own.get_by_text("img99", exact=True).scroll_into_view_if_needed()
    expect(own.get_by_role("alert")).to_have_text("No leader.")
    click(own, "Try again")
    expect(own.locator("tbody .name")).to_have_text([f"img{number}" for number in range(200)])

    for address in ("/#files/many?sort=size&descending=true", "/#space/many"):
        own.goto(address)
        expect(own.locator(".card:not([inert]) tbody .name").first).to_have_text("img777")
    expect(own.locator(".tiles")).to_contain_text("20,001")


def test_an_upload_continues_after_a_reload_and_a_crash_of_the_gateway(site, home, user, own):
    source = site.work / "film"
    source.write_bytes(os.urandom(25 * MIB))
    offsets = []
    blocked = {16}

    def forward(route):
        offsets.append(int(parse_qs(urlsplit(route.request.url).query)["offset"][0]) // MIB)
        return route.abort() if offsets[-1] in blocked else route.continue_()

    own.route(re.compile("offset="), forward)
    upload(own, source)
    expect(own.get_by_text("Trying again")).to_be_visible()
    own.reload()
    expect(own.get_by_text("The upload of film is unfinished, at 16.0 MiB")).to_be_visible()
    inspect(own, "unfinished")

    site.kill("gateway")
    blocked.clear()
    upload(own, source)
    expect(own.get_by_text("Trying again")).to_be_visible()
    site.up()
    expect(row(own, "film")).to_be_visible()
    assert (home / "film").read_bytes() == source.read_bytes()
    assert offsets.count(0) == 1

    ok(user, "PUT", "upload", path="/other", size=9 * MIB, fingerprint="a", body=bytes(8 * MIB))
    own.reload()
    click(own, "Discard")
    submit(own, "Discard")
    assert tree(home) == ["film"]


def test_an_upload_does_not_continue_that_of_another_content_with_its_size_and_time(site, home, own):
    source = site.work / "disk"
    content = bytearray(os.urandom(17 * MIB))
    source.write_bytes(content)
    os.utime(source, (1e9, 1e9))

    last_piece = re.compile(f"offset={16 * MIB}")
    own.route(last_piece, lambda route: route.abort())
    upload(own, source)
    expect(own.get_by_text("Trying again")).to_be_visible()
    own.reload()
    own.unroute(last_piece)

    content[MIB // 2] ^= 1
    source.write_bytes(content)
    os.utime(source, (1e9, 1e9))
    upload(own, source)
    expect(own.get_by_text("Uploaded 1 item")).to_be_visible()
    assert (home / "disk").read_bytes() == content


def test_ticks_and_a_half_typed_search_survive_a_refusal_and_an_upload(site, home, own):
    plant(home, "to/f0", *(f"f{number}" for number in range(99)), "g")
    source = site.work / "album"
    (source / "empty").mkdir(parents=True)
    plant(source, "photo")
    own.reload()
    search = own.get_by_role("searchbox")
    search.fill("hal")

    bar = select(own, "f0", "f98")
    click(bar, "Move")
    click(own.get_by_role("dialog"), "to")
    submit(own, "Move here")
    expect(own.get_by_role("alert")).to_contain_text("Already exists")
    click(own, "Cancel")
    expect(bar).to_contain_text("2 selected")

    held = []
    own.route(re.compile("/api/content"), lambda route: held.append(route))
    with own.expect_file_chooser() as chooser:
        click(own, "Upload folder")
    chooser.value.set_files(source)
    wait_for("the request is held", lambda: own.wait_for_timeout(10) or held)
    search.press("End")
    search.press("ArrowLeft")
    held[0].continue_()

    # The notice goes away after seconds, and a search of a hundred rows can take that long.
    expect(own.locator("#notices")).to_contain_text("leaves out empty folders")
    expect(row(own, "album")).to_be_visible()
    own.keyboard.type("x")
    expect(search).to_have_value("haxl")
    expect(bar).to_contain_text("2 selected")
    expect(own.get_by_label("Select f98")).to_be_checked()

    own.get_by_role("link", name="to", exact=True).click()
    expect(own.get_by_text("1 item", exact=True)).to_be_visible()
    expect(own.get_by_label("Select f0")).not_to_be_checked()
    expect(search).to_have_value("")


def test_only_its_owner_discards_an_upload(site, browser, home, user):
    home.chmod(0o777)
    other = User(site, f"other-{home.name}", "--path", f"/{home.name}", "--user", "1002:1002")
    ok(other, "PUT", "upload", path="/film", size=9 * MIB, fingerprint="a", body=bytes(8 * MIB))
    [part] = ok(user, "GET", "files", path="/")["uploads"]
    assert "Only the user who began" in refusal(user, "POST", "discard-upload", path=part["path"])

    with open_page(browser, user) as page:
        expect(page.get_by_text("Another user's upload of film is unfinished")).to_be_visible()
        expect(page.get_by_role("button", name="Discard")).to_have_count(0)

    ok(other, "POST", "discard-upload", path=part["path"])
    assert tree(home) == []
