"""Users find and restore their files in the trash and in snapshots, and see how far that has come."""

import io
import os
import pwd
import re
import zipfile
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect

from harness.basics import fetch, run, wait_for
from scenarios.gateway.site import HOSTILE, User

from .access import download, share
from .browser import choose, click, go, inspect, open_page, row, select, submit
from .trees import ok, plant, refusal, tree


@pytest.fixture
def own(browser, user):
    with open_page(browser, user) as page:
        yield page


def delete(user, path):
    """Returns the parameters that name its entry in the trash."""
    folder, name = os.path.split(path)
    return ok(user, "POST", "delete-entries", path=folder, name=name)[0]


def names(listing):
    return [entry["name"] for entry in listing["entries"]]


def tree_queries():
    metrics = "".join(fetch(url)[1] for url in os.environ["DFS_METRICS_URLS"].split(","))
    return sum(map(int, re.findall(r'(?m)^dfs_master_request_duration_seconds_count\{op="query_tree"\} (\d+)', metrics)))


def shown(page):
    return page.locator("tbody .name")


def test_a_removed_folder_is_opened_and_searched_and_a_selection_is_restored(home, user, own):
    plant(home, "work/deep/Résumé.txt", f"work/deep/{HOSTILE}", "work/b", "work/a", "resume 2", "junk")
    for path in ("/junk", "/resume 2", "/work"):
        delete(user, path)

    go(own, "Trash")
    own.get_by_role("link", name="/work").click()
    expect(shown(own)).to_have_text(["deep", "a", "b"])
    own.get_by_role("link", name="deep").click()
    expect(shown(own)).to_have_text([HOSTILE, "Résumé.txt"])
    bar = select(own, HOSTILE)
    inspect(own, "removed-folder")
    click(bar, "Restore")
    expect(shown(own)).to_have_text(["Résumé.txt"])
    assert tree(home) == ["work", "work/deep", f"work/deep/{HOSTILE}"]
    own.get_by_role("link", name="work").click()
    expect(shown(own)).to_have_text(["deep", "a", "b"])

    go(own, "Trash")
    own.get_by_role("searchbox").fill("RESUME")
    click(own, "Search")
    expect(shown(own)).to_have_text(["/work/deep/Résumé.txt", "/resume 2"])
    inspect(own, "trash-search")
    click(select(own, "all shown"), "Restore")
    expect(own.get_by_text("No name was found.")).to_be_visible()
    assert (home / "work/deep/Résumé.txt").read_text() == "work/deep/Résumé.txt"

    go(own, "Trash")
    click(select(own, "/junk"), "Delete for good")
    submit(own, "Delete for good")
    own.get_by_role("link", name="/work").click()
    click(own, "Restore this folder")
    expect(own.get_by_text("The trash is empty.")).to_be_visible()
    assert sorted(os.listdir(home / "work")) == ["a", "b", "deep"]
    assert sorted(os.listdir(home)) == ["resume 2", "work"]


def test_a_removed_folder_has_only_what_went_with_it(site, home, user):
    plant(home, "d/first")
    first = delete(user, "/d")
    plant(home, "d/early", "d/s/old", "d/file")
    delete(user, "/d/early")
    delete(user, "/d/s")
    plant(home, "d/s/new")
    second = delete(user, "/d")

    assert names(ok(user, "GET", "removed-folder", **first)) == ["/d/first"]
    assert names(ok(user, "GET", "removed-folder", **second)) == ["/d/s", "/d/file"]

    stranger = User(site, f"stranger-{home.name}", "--path", f"/{home.name}", "--user", "1002:1002")
    assert names(ok(stranger, "GET", "search-trash", path="/", text="file")) == []
    for method, call in (("GET", "removed-folder"), ("POST", "purge-trash")):
        assert "not in your trash" in refusal(stranger, method, call, **second)
        assert "not in your trash" in refusal(user, method, call, path="/", tree=second["tree"])

    assert ok(user, "POST", "purge-trash", **second) == {"purged": 4}
    assert sorted(names(ok(user, "GET", "trash", path="/"))) == ["/d", "/d/early", "/d/first", "/d/s", "/d/s/old"]


def test_a_page_of_rows_reads_no_further_and_the_next_continues_it(site, home, user):
    paths = [f"/{number}" for number in range(600)]
    plant(home, *(path[1:] for path in paths))
    for path in paths:
        (home / path[1:]).unlink()
    site.dfs("sync", site.top)
    assert ok(user, "GET", "trash-rows", path="/none") == {"entries": [], "next": None}

    before = tree_queries()
    page = ok(user, "GET", "trash-rows", path="/")
    assert tree_queries() - before == 1

    listed = names(page)
    while page["next"]:
        page = ok(user, "GET", "trash-rows", path="/", before=page["next"])
        listed += names(page)
    assert listed == paths[::-1]


def test_a_large_folder_shows_progress_and_no_action_runs_twice(site, home, user, own):
    files = 250
    plant(home, *(f"many/{number}" for number in range(files)))
    ok(user, "POST", "create-snapshot", path="/", id="all")

    def observe(call, title, total, /, also_refused=None, **values):
        """Slows the call down, and repeats it while it runs."""

        def counting():
            assert not first.done(), first.result()
            return [action for action in ok(user, "GET", "progress") if action["done"] and not action["checking"]]

        site.dfs("limit", "set", "--identity", user.name, "--ops", 20)
        with ThreadPoolExecutor() as pool:
            first = pool.submit(ok, user, "POST", call, **values)
            actions = wait_for("it has begun", counting)
            assert f"{title} was still in progress" in refusal(user, "POST", call, **values)
            if also_refused:
                assert f"{title} was still in progress" in refusal(user, "POST", also_refused, path="/")
            site.dfs("limit", "rm", "--identity", user.name)

        assert [(action["title"], action["total"]) for action in actions] == [(title, total)]
        assert ok(user, "GET", "progress") == []
        return first.result()

    observe("copy-entries", "Copying /many", files + 1, path="/", name="many", to="/")
    [deleted] = observe("delete-entries", "Deleting /many", files + 1, path="/", name="many")

    own.goto(f"/#trash/many?tree={deleted['tree']}")
    for count in (100, 200, files):
        expect(shown(own)).to_have_count(count)
        shown(own).last.scroll_into_view_if_needed()
    assert len(set(shown(own).all_inner_texts())) == files
    assert names(ok(user, "GET", "search-trash", path="/", text="249")) == ["/many/249"]

    observe("restore-trash", "Restoring /many", files + 1, also_refused="empty-trash", **deleted)
    assert len(os.listdir(home / "many")) == files

    delete(user, "/many")
    observe("restore", "Restoring /", None, path="/", id="all")
    assert sorted(os.listdir(home)) == ["many", "many (copy)"]
    assert len(os.listdir(home / "many")) == files


def test_the_page_shows_progress_and_ignores_a_second_click(home, user, own):
    plant(home, "file", "older", "newer")
    delete(user, "/older")
    delete(user, "/newer")
    running = [{"title": "Copying /file", "checking": False, "done": 1200, "total": 5000}]
    own.route("**/api/progress*", lambda route: route.fulfill(json=running))
    held = []
    own.route(re.compile("copy-entries|restore-trash"), lambda route: held.append(route))
    progress = own.get_by_role("group", name="In progress")

    # An action from before the page was loaded.
    own.reload()
    expect(progress).to_have_text("Copying /file: 1,200 of 5,000 items")

    choose(own, "file", "Copy")
    own.get_by_role("button", name="Copy here").dblclick()
    expect(own.get_by_role("dialog").get_by_role("progressbar")).to_have_attribute("value", "1200")
    inspect(own, "progress")
    running.clear()
    expect(progress).to_have_text("Working…")
    held.pop().continue_()
    expect(row(own, "file (copy)")).to_be_visible()
    expect(progress).to_have_count(0)

    go(own, "Trash")
    # A page that has seen an earlier action end redraws itself, and could replace the button between the clicks.
    own.reload()
    restore = row(own, "/newer").get_by_role("button", name="Restore", exact=True)
    restore.click()
    restore.click()
    expect(progress).to_be_visible()
    held.pop().continue_()

    # The next row has moved under the pointer.
    expect(shown(own)).to_have_text(["/older"])
    own.mouse.down(click_count=2)
    own.mouse.up(click_count=2)
    go(own, "Files")
    assert not held
    assert tree(home) == ["file", "file (copy)", "newer"]


@pytest.fixture
def homes(site):
    """The homes `ann` and `bob`, in a directory whose name their users must not learn."""
    homes = site.top / f"secret-{os.urandom(4).hex()}"
    for name in ("ann", "bob"):
        (homes / name).mkdir(parents=True)
        os.chown(homes / name, 1001, 1001)
        plant(homes / name, f"work/{name}.txt")
    return homes


@pytest.fixture
def ann(site, homes):
    return User(site, f"ann-{homes.name[-8:]}", "--path", f"/{homes.name}/ann", "--user", "1001:1001")


def test_a_user_copies_and_restores_from_a_snapshot_above_their_root(site, browser, homes, ann):
    site.dfs("snapshot", "create", f"/{homes.name}", "nightly")
    notes = homes / "ann/work/ann.txt"
    notes.write_text("newer")

    with open_page(browser, ann) as page:
        click(page, "Details")
        expect(page.locator("[name=uid]")).to_have_value({user.pw_uid: user.pw_name for user in pwd.getpwall()}.get(1001, "1001"))
        submit(page, "Save", mode="0700")
        assert (homes / "ann").stat().st_mode == 0o40700

        click(page, "Snapshots")
        click(page, "Take a snapshot")
        submit(page, "Take", name="mine")
        page.get_by_role("link", name="work").click()
        expect(row(page, "ann.txt")).to_be_visible()
        click(page, "Snapshots")
        expect(page.locator("dialog td:first-child")).to_have_text(["mine of /", "nightly"])
        inspect(page, "snapshots-above")

        page.get_by_role("link", name="nightly").click()
        expect(page.get_by_text("A snapshot cannot be changed.")).to_be_visible()
        choose(page, "ann.txt", "Copy")
        expect(page.get_by_role("group", name="Folder")).to_contain_text("To /work")
        submit(page, "Copy here")
        expect(page.get_by_role("alert")).to_contain_text("Already exists: /work/ann.txt")
        inspect(page, "copy-as")
        submit(page, "Copy here", name="old é+&.txt")
        assert (homes / "ann/work/old é+&.txt").read_text() == "work/ann.txt"
        assert notes.read_text() == "newer"

        go(page, "Files")
        click(page, "Snapshots")
        click(row(page, "nightly"), "Restore")
        click(page.get_by_role("dialog").last, "Restore")
        expect(page.get_by_text("Restored.")).to_be_visible()
        assert notes.read_text() == "work/ann.txt"


def test_a_snapshot_above_shows_nothing_outside_the_root(site, admin, homes, ann):
    site.dfs("snapshot", "create", f"/{homes.name}", "nightly")
    site.dfs("snapshot", "create", f"/{homes.name}/bob", "beside")
    (homes / "bob/work").rename(homes / "ann/given")

    [found] = ok(ann, "GET", "snapshots-above", path="/")
    top = found["path"]
    assert (found["name"], found["folder"]) == ("nightly", None)
    assert "secret" not in top
    assert ok(ann, "GET", "snapshots-above", path="/given") == []

    assert names(ok(ann, "GET", "search", path=top, text="txt")) == ["ann.txt"]
    archive = zipfile.ZipFile(io.BytesIO(ann.api("GET", "zip", path=top, name="work").data))
    assert archive.read("work/ann.txt") == download(share(ann, f"{top}/work/ann.txt")) == b"work/ann.txt"

    for path in (f"{top}/..", f"{top}/../bob", f"{top}/bob", re.sub(r"\d+", lambda n: str(int(n[0]) + 1), top)):
        refusal(ann, "GET", "files", path=path)
    refusal(ann, "POST", "delete-entries", path=top, name="work")
    refusal(ann, "POST", "restore", path="/given", **{"from": f"{top}/work"})
    for name in ("", "a/b", "..", ".dfs-upload-x"):
        refusal(ann, "POST", "copy-entries", path=top, name="work", to="/", new_name=name)
    assert sorted(os.listdir(homes / "ann")) == ["given", "work"]

    [found] = ok(admin, "GET", "snapshots-above", path=f"/{homes.name}/ann/work")
    assert found["path"] == f"/{homes.name}/.snapshots/nightly/ann/work"

    # A restored home is another directory, and keeps its past.
    run("sh", "-ec", f"dfs rm -r /{homes.name}/ann; dfs trash restore /{homes.name}/ann")
    wait_for("the gateway follows", lambda: ann.api("GET", "files", path="/work").status == 200)
    assert ann.api("GET", "content", path=f"{top}/work/ann.txt").data == b"work/ann.txt"
    assert not [alert for alert in site.json("alerts") if ann.name in str(alert)]
