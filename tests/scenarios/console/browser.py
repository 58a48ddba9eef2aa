"""Drives Chromium. DFS_SCREENSHOTS: a directory for pictures of each page."""

import contextlib
import os
import shutil
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

from harness.basics import PATIENCE, need

DESKTOP = {"width": 1280, "height": 900}
PHONE = {"width": 375, "height": 800}

VIOLATIONS = """async (options) => {
  const { violations } = await axe.run({ iframes: false, preload: false, resultTypes: ["violations"], ...options });
  return violations
    .filter(({ impact }) => ["serious", "critical"].includes(impact))
    .map(({ id, nodes: [node] }) => `${id}: ${node.html}: ${node.failureSummary}`);
}"""
# What leaves the window, or must be scrolled sideways.
CLIPPED = """() => [...document.querySelectorAll("body *:not(.unseen, option)")]
  .filter((node) => {
    const { left, right, width } = node.getBoundingClientRect();
    const isCut = getComputedStyle(node).overflowX !== "visible" && node.scrollWidth > node.clientWidth + 1;
    return width > 0 && (left < -1 || right > innerWidth + 1 || (isCut && !node.matches("input")));
  })
  .map((node) => node.outerHTML.slice(0, 120))"""


@contextlib.contextmanager
def chromium():
    need("chromium")
    with sync_playwright() as playwright:
        expect.set_options(timeout=PATIENCE * 1000)
        yield playwright.chromium.launch(executable_path=shutil.which("chromium"))


@contextlib.contextmanager
def open_page(browser, user=None, origin=None):
    """A script error, an alert or a request to another origin fails the test."""
    surprises = []
    origin = origin or os.environ["DFS_CONSOLE_URL"]
    # The PDF viewer and the media controls are part of the browser.
    allowed = (origin, "blob:", "data:", "chrome:", "chrome-extension:")

    def answer(dialog):
        if dialog.type != "beforeunload":
            surprises.append(dialog.message)
        dialog.accept()

    with browser.new_context(viewport=DESKTOP, base_url=origin) as context:
        page = context.new_page()
        page.set_default_timeout(PATIENCE * 1000)
        page.on("dialog", answer)
        page.on("pageerror", lambda error: surprises.append(error))
        page.on("request", lambda sent: sent.url.startswith(allowed) or surprises.append(sent.url))

        if user:
            assert page.request.post("/api/sign-in", form=user.keys, headers={"X-DFS-Console": "1"}).ok
        page.goto("/")
        expect(page.get_by_role("heading", level=1)).to_be_visible()
        yield page
        picture(page, "last")
    assert not surprises


def picture(page, name):
    if folder := os.environ.get("DFS_SCREENSHOTS"):
        is_whole = not page.locator("dialog[open]").count()
        page.screenshot(path=f"{folder}/{name}.png", caret="initial", full_page=is_whole)


def inspect(page, name):
    """The page has no serious violation of accessibility in either theme, and fits a phone."""
    if page.evaluate("typeof axe") == "undefined":
        page.evaluate(Path(os.environ["DFS_AXE"]).read_text() + ";null")

    for theme, options in (("dark", {"runOnly": ["color-contrast", "link-in-text-block"]}), ("light", {})):
        page.evaluate("theme => document.documentElement.className = theme", theme)
        picture(page, f"{name}-{theme}")
        violations = page.evaluate(VIOLATIONS, options)
        assert not violations, "\n".join([f"{name}, {theme}", *violations])

    page.set_viewport_size(PHONE)
    page.evaluate("new Promise((drawn) => requestAnimationFrame(() => requestAnimationFrame(drawn)))")
    picture(page, f"{name}-narrow")
    clipped = page.evaluate(CLIPPED)
    assert not clipped, "\n".join([name, *clipped])
    page.set_viewport_size(DESKTOP)


def settle(page):
    expect(page.locator("main[aria-busy]")).to_have_count(0)


def go(page, name):
    page.get_by_role("navigation").get_by_role("link", name=name).click()
    expect(page.get_by_role("heading", level=1)).to_have_text(name)


def row(page, text):
    return page.get_by_role("row").filter(has=page.get_by_text(text, exact=True))


def click(within, name):
    within.get_by_role("button", name=name, exact=True).last.click()


def choose(page, name, action):
    """From the menu of a file's row."""
    click(row(page, name), "More")
    click(page.get_by_role("dialog", name="Actions"), action)


def select(page, *names):
    for name in names:
        page.get_by_label(f"Select {name}", exact=True).check()
    return page.get_by_role("group", name="Selection")


def submit(page, label, **fields):
    """Fills and confirms the topmost dialog, and waits for the page that follows."""
    box = page.get_by_role("dialog").last
    settle(page)
    old = page.query_selector("main > *")
    for name, value in fields.items():
        box.locator(f"[name={name}]").fill(value)
    click(box, label)
    old.wait_for_element_state("hidden")
