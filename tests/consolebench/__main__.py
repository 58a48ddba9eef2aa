"""Measures how soon the console shows a large folder in Chromium, and the gateway's memory during a ZIP."""

import argparse
import os
import signal
import zipfile
from pathlib import Path
from statistics import median

from harness.basics import MIB, memory, run
from harness.sandbox import Sandbox
from scenarios.console.browser import chromium, open_page
from scenarios.gateway.site import User, start_site

PATIENCE = 3600
FEW = 1000
PHOTO_MIB = 4
# From the click on a folder until its first rows, and its sorted rows, have been drawn.
OPEN_FOLDER = """async (name) => {
  const began = performance.now();
  const drawn = async (selector) => {
    const isShown = () => document.querySelector(selector)?.textContent.startsWith("img");
    while (!isShown()) await new Promise(requestAnimationFrame);
    await new Promise(requestAnimationFrame);
    return performance.now() - began;
  };
  document.querySelector(`a[href="#files/${name}"]`).click();
  return Promise.all([drawn("tbody .name"), drawn(".card:not([inert]) tbody .name")]);
}"""


def open_twice(site, browser, name):
    """A new identity has nothing in the gateway's caches."""
    with open_page(browser, User(site, f"reader-{os.urandom(4).hex()}", "--path", "/")) as page:
        first, ordered = page.evaluate(OPEN_FOLDER, name)
        page.go_back()
        page.get_by_role("link", name=name).wait_for()
        _, again = page.evaluate(OPEN_FOLDER, name)
    return {"first rows": first, "sorted rows": ordered, "sorted rows, second visit": again}


def listing(site, options):
    for name, count in (("few", FEW), ("many", options.entries)):
        (site.top / name).mkdir()
        for number in range(count):
            os.mknod(site.top / name / f"img{number}.jpg")
    # The restart ends the writer's leases.
    site.down()
    site.up()

    with chromium() as browser:
        rounds = [[open_twice(site, browser, name) for name in ("few", "many")] for _ in range(options.rounds)]
    for key in rounds[0][0]:
        times = " and ".join(f"{median(both[side][key] for both in rounds):.0f} ms" for side in (0, 1))
        ratios = [many[key] / few[key] for few, many in rounds]
        ratio = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        yield f"{FEW:,} and {options.entries:,} entries, {key}: {times}; ratio {ratio}"


def gateway_mib(site, key):
    return memory(Path(f"/proc/{site.pid('gateway')}"), key) / MIB


def archive(site, options):
    """A sixth of the data is in files that fit the gateway's cache, and the rest in one file."""
    blocks = options.zip_mib // PHOTO_MIB
    block = os.urandom(PHOTO_MIB * MIB)
    for number in range(blocks):
        with (site.top / str(min(number, blocks // 6))).open("ab") as file:
            file.write(block)
    site.dfs("sync", site.top, timeout=PATIENCE)

    user = User(site, "admin")
    assert user.api("GET", "files", path="/").status == 200
    before = gateway_mib(site, "VmRSS")
    url = os.environ["DFS_CONSOLE_URL"] + "/api/zip?path=/"
    run("curl", "--fail", "--cookie", user.cookie, "--output", site.work / "all.zip", url, timeout=PATIENCE)
    added = gateway_mib(site, "VmHWM") - before

    with zipfile.ZipFile(site.work / "all.zip") as zipped:
        assert sum(entry.file_size for entry in zipped.infolist()) == blocks * len(block)
        assert zipped.testzip() is None
        yield f"{blocks * PHOTO_MIB:,} MiB in {len(zipped.infolist())} files add {added:.0f} MiB to the gateway"


def main():
    rows = {"listing": listing, "zip": archive}
    parser = argparse.ArgumentParser(prog="scripts/bench --console", description=__doc__)
    parser.add_argument("row", nargs="?", choices=rows, help="only this row")
    parser.add_argument("--rounds", type=int, default=5, help="listing: for each median (%(default)s)")
    parser.add_argument("--entries", type=int, default=100_000, help="listing: the large folder (%(default)s)")
    parser.add_argument("--zip-mib", type=int, default=5120, help="zip: its size (%(default)s)")
    options = parser.parse_args()
    if min(options.rounds, options.entries, options.zip_mib) < 1:
        parser.error("--rounds, --entries and --zip-mib must be positive")

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    for row in [options.row] if options.row else rows:
        with Sandbox() as sandbox:
            for line in rows[row](start_site(sandbox), options):
                print(f"{row}: {line}", flush=True)


main()
