"""The pages for operators, while the cluster has a leader."""

import json
import os
import re

from playwright.sync_api import expect

from harness.basics import MIB, ROOT, run, wait_for
from harness.calls import write_synced
from scenarios.gateway.site import request

from .browser import click, go, inspect, picture, row, submit

QUERIES = ["masters", "trends", "capacity", "disks", "jobs", "backups", "mirrors", "check-stop", "audit.csv"]
ACTIONS = {
    "begin-maintenance": {"id": 1, "duration": "1m"},
    "end-maintenance": {"id": 1},
    **{f"{change}-disk": {"id": 1, "path": "/disk"} for change in ("drain", "undrain", "remove")},
    "take-backup": {},
    "release-backup": {"id": 1},
}


def ask(admin, call, **values):
    response = admin.api("GET", call, **values)
    assert response.status == 200, response.data
    return json.loads(response.data)


def section(page, title):
    return page.locator("section").filter(has=page.get_by_role("heading", name=title, exact=True))


def test_only_admins_are_answered(user):
    assert {user.api("GET", call).status for call in QUERIES} == {403}
    assert {user.api("POST", call, **values).status for call, values in ACTIONS.items()} == {403}
    assert {request("GET", f"{os.environ['DFS_CONSOLE_URL']}/api/{call}").status for call in QUERIES} == {401}


def test_charts_are_filled_when_opened_and_show_gaps(admin, home, page):
    def write_and_measure():
        write_synced(home / "load", os.urandom(MIB))
        return any(point["written"] and point["latency"] for point in ask(admin, "trends")["points"])

    wait_for("the leader has measured a write", write_and_measure, interval=1)
    go(page, "Cluster")
    expect(page.get_by_role("img", name=re.compile("Throughput: peak [1-9].*iB"))).to_be_visible()
    expect(page.get_by_text("Healthy")).to_be_visible()
    inspect(page, "cluster")

    day = ask(admin, "trends", day=True)
    assert day["to"] - day["from"] == 24 * 3_600_000
    day["points"] = [
        day["points"][-1] | {"time": day["from"] + minute * 60_000, "read": minute * 2048, "written": 0}
        for minute in [*range(600), *range(700, 1440)]
    ]
    page.route("**/api/trends?day*", lambda route: route.fulfill(json=day))
    click(page, "24 hours")

    chart = section(page, "Throughput")
    expect(chart.locator(".plot-values span")).to_have_text([f"{tick} MiB/s" for tick in range(4, -1, -1)])
    assert sorted(chart.locator(".plot-times span").all_inner_texts()) == ["00:00", "06:00", "12:00", "18:00"]
    assert chart.locator("path.line-0").get_attribute("d").count("M") == 2
    picture(page, "cluster-day")


def test_a_failed_query_is_shown_in_place_of_its_figures(admin, page):
    state = ask(admin, "cluster")
    go(page, "Cluster")
    expect(page.get_by_text("No open alerts")).to_be_visible()

    page.route("**/api/cluster?*", lambda route: route.fulfill(json=state | {"alerts_error": "It broke."}))
    expect(page.get_by_role("alert")).to_have_text("Cannot show the alerts. It broke.")
    expect(page.get_by_text("No open alerts")).to_be_hidden()

    held = []
    page.route("**/api/cluster?*", lambda route: held.append(route))
    expect(page.get_by_text("Still waiting for the cluster")).to_be_visible()
    expect(page.get_by_text("Healthy")).to_be_hidden()
    expect(row(page, "chunkd-1")).to_be_hidden()
    for route in held:
        route.abort()

    calls = re.compile(r"/api/(cluster|trends|capacity|disks|jobs|backups|mirrors|audit)\?")
    page.route(calls, lambda route: route.fulfill(status=503, body="It broke."))
    for name, parts in {"Capacity": 2, "Jobs": 1, "Protection": 2, "Audit": 1, "Cluster": 2}.items():
        go(page, name)
        expect(page.get_by_role("alert")).to_contain_text(["It broke."] * parts)
        expect(page.locator("main :is(table, .empty, .good)")).to_have_count(0)

    page.unroute_all()
    expect(page.get_by_text("No open alerts")).to_be_visible()


def test_an_alert_has_its_remedy_and_is_cleared(site, user, page):
    site.dfs("access", "revoke", user.name)
    assert not site.succeeds("ls", "/", env=os.environ | {"DFS_CREDENTIAL": f"{site.work}/{user.name}.credential"})

    go(page, "Cluster")
    expect(page.get_by_role("listitem").filter(has_text="intrusion")).to_contain_text("clear the alert")
    click(row(page, "revoked credential"), "Clear")
    submit(page, "Clear")
    expect(page.get_by_text("No open alerts")).to_be_visible()


def test_a_disk_is_drained_and_removed(site, admin, page):
    disk = site.work / "second-disk"
    disk.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=10m", "none", disk)
    site.dfs("disk", "add", "--settings", site.config("chunkd-1"), disk)

    go(page, "Capacity")
    click(row(page, str(disk)), "Drain")
    submit(page, "Drain")
    expect(row(page, str(disk))).to_contain_text("drained")
    inspect(page, "disks")
    click(row(page, str(disk)), "Remove")
    submit(page, "Remove")
    expect(section(page, "Disks").get_by_text("in use")).to_have_count(3)
    expect(row(page, str(disk))).to_be_hidden()


def test_space_jobs_and_backups_are_shown(site, admin, home, page):
    write_synced(home / "removed", os.urandom(2 * MIB))
    site.dfs("rm", f"/{home.name}/removed")
    wait_for("the trash is counted", lambda: ask(admin, "capacity", recount=True)["uses"][1]["data"])
    go(page, "Capacity")
    expect(row(page, "Trash")).to_contain_text(re.compile("2.0 MiB.*6.0 MiB"))
    inspect(page, "capacity")

    go(page, "Jobs")
    expect(row(page, "trash-expiry")).to_contain_text("kept entries 1")
    inspect(page, "jobs")

    site.run("dfs-master", "backup", "--config", site.config("master-1"), site.work / "backup")
    go(page, "Protection")
    click(page, "Back up now")
    submit(page, "Back up")
    expect(section(page, "Automatic backups")).to_contain_text("kept")
    inspect(page, "protection")

    click(section(page, "Explicit backups"), "Release")
    submit(page, "Release")
    expect(page.get_by_text("None keeps file data.")).to_be_visible()


def test_mirrors_are_shown_in_both_directions(site, home, page):
    other = ["--home", site.work / "other"]
    plain = {name: value for name, value in os.environ.items() if name not in site.report["environment"]}
    report = site.json("local", "up", *other, "--chunkds", 1, "--no-gateway", site.work / "other-mnt", env=plain)
    there = plain | report["environment"]
    try:
        site.dfs("mkdir", "/theirs", env=there)
        site.dfs("mirror", "run", "/theirs", "/copy", "--from", there["DFS_CREDENTIAL"])
        site.dfs("mirror", "run", f"/{home.name}", "/copy", "--from", os.environ["DFS_CREDENTIAL"], env=there)
    finally:
        site.dfs("local", "down", *other, "--force", env=there)

    go(page, "Protection")
    expect(row(page, "/copy")).to_contain_text(re.compile("/theirs in cluster.*not running"))
    expect(row(page, f"/{home.name}")).to_contain_text("recent")
    inspect(page, "mirrors")


def test_each_link_of_the_pages_leads_into_the_manual(admin):
    scripts = "".join(path.read_text() for path in (ROOT / "gateway/assets/operations").glob("*.js"))
    topics = set(re.findall(r'"([a-z]+#[a-z-]+)"', scripts))
    assert topics and all(ask(admin, "manual", topic=topic)["content"] for topic in topics)


def test_erasure_coded_data_is_shown(site, home, page):
    site.json("put", ROOT / "Cargo.lock", f"/{home.name}/coded")
    site.json("set", "--erasure", "2+1", "--after", "0s", "--wait", f"/{home.name}/coded")
    go(page, "Cluster")
    expect(section(page, "Data by form")).to_contain_text("2+1")


def test_refused_maintenance_changes_nothing(admin):
    daemon = ask(admin, "cluster")["nodes"][0]["id"]
    for node, duration, status in [(daemon, "25h", 400), (daemon, "", 400), ("x", "1m", 400), ("1", "1m", 404)]:
        assert admin.api("POST", "begin-maintenance", id=node, duration=duration).status == status
    assert not any(node["maintenance"] for node in ask(admin, "cluster")["nodes"])


def test_a_daemon_is_maintained_dies_and_is_drained(site, page):
    go(page, "Cluster")
    click(row(page, "chunkd-2"), "Maintenance")
    expect(page.get_by_role("dialog")).to_contain_text("It can be stopped now.")
    picture(page, "maintenance")
    submit(page, "Begin", duration="3h")
    expect(row(page, "chunkd-2")).to_contain_text("maintenance, 3 h")
    assert "under maintenance" in site.dfs("status").stdout

    site.kill("chunkd-2")
    click(page.get_by_role("listitem").filter(has_text="is under maintenance"), "Remedy")
    expect(page.get_by_role("dialog", name="Reboot a machine")).to_contain_text("dfs node ok-to-stop")
    inspect(page, "remedy")
    click(page, "Close")

    click(row(page, "chunkd-2"), "End maintenance")
    expect(page.get_by_text("is under maintenance")).to_be_hidden()
    expect(row(page, "chunkd-2").locator(".badge.bad")).to_have_text("dead")
    expect(page.get_by_text("Degraded", exact=True)).to_be_visible()
    expect(page.get_by_role("listitem").filter(has_text="daemons down: 1")).to_contain_text("Start the daemon")
    inspect(page, "degraded")

    click(row(page, "chunkd-2"), "Drain")
    submit(page, "Drain")
    click(row(page, "chunkd-2"), "Undrain")
    go(page, "Audit")
    expect(page.get_by_role("row").filter(has_text=re.compile(r"\bdrain node"))).to_contain_text("admin")
    site.up()


def test_a_drain_lowers_the_write_quorum_only_if_forced(site, admin, page):
    site.dfs("node", "drain", "chunkd-1")
    go(page, "Cluster")
    click(row(page, "chunkd-2"), "Drain")
    box = page.get_by_role("dialog")
    click(box, "Drain")
    expect(box).to_contain_text("the write quorum falls from 2 to 1")
    assert sum(node["draining"] for node in ask(admin, "cluster")["nodes"]) == 1

    box.get_by_role("checkbox").check()
    submit(page, "Drain")
    assert sum(node["draining"] for node in ask(admin, "cluster")["nodes"]) == 2
    for name in ("chunkd-1", "chunkd-2"):
        site.dfs("node", "undrain", name)
