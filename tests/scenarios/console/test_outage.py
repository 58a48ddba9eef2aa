"""The console while masters fail."""

import json
import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect

from harness.basics import wait_for
from scenarios.gateway.site import User, request, start_site

from .browser import click, go, inspect


@pytest.fixture(scope="module")
def site(module_sandbox):
    return start_site(module_sandbox, options=["--masters", 3])


def measured(admin, **span):
    response = admin.api("GET", "trends", **span)
    return {point["time"] for point in json.loads(response.data)["points"]} if response.status == 200 else set()


def ask_masters(cookie):
    return request("GET", os.environ["DFS_CONSOLE_URL"] + "/api/masters", headers={"Cookie": cookie})


def test_without_a_leader_only_admins_see_which_masters_answer(site, admin, user, page):
    former = User(site, "former", "--admin")
    assert [caller.api("GET", "masters").status for caller in (admin, former, user)] == [200, 200, 403]
    site.dfs("access", "revoke", "former")
    wait_for("the revocation applies", lambda: former.api("GET", "masters").status == 401)

    go(page, "Cluster")
    expect(page.get_by_text("Healthy")).to_be_visible()
    site.kill("master-1")
    with site.frozen("master-2"), ThreadPoolExecutor(4) as pool:
        expect(page.get_by_text("1 of 3 masters answer")).to_be_visible()
        expect(page.get_by_text("Healthy")).to_be_hidden()
        strangers = pool.map(ask_masters, ["", user.cookie, former.cookie, admin.cookie[:-8] + "0" * 8])

        # The page must not wait for the gateway to give up.
        held = []
        page.route("**/api/session?*", lambda route: held.append(route), times=1)
        page.reload()
        expect(page.locator("td .badge")).to_have_count(3)
        assert sorted(page.locator("td .badge").all_inner_texts()) == ["answers", "no answer", "no answer"]
        held.pop().abort()
        inspect(page, "outage")

        click(page, "If most masters are lost for good")
        expect(page.get_by_role("dialog")).to_contain_text("dfs-master recover")
        click(page, "Close")

        assert b"127.0.0.1" in ask_masters(admin.cookie).data
        for response in strangers:
            assert response.status in (401, 403, 503) and b"127.0.0.1" not in response.data

    site.up()
    expect(page.get_by_text("Healthy")).to_be_visible()


def test_trends_survive_an_election_and_a_restart(site, admin):
    wait_for("the other masters have had time to copy a step", lambda: len(measured(admin)) > 4, interval=1)
    before = measured(admin)

    site.kill(site.leader())
    wait_for("another master measures", lambda: max(measured(admin), default=0) > max(before), interval=1)
    recent = measured(admin)
    day = measured(admin, day=True)
    assert min(before) in recent

    site.down()
    site.up()
    wait_for("the samples are back", lambda: recent <= measured(admin) and day <= measured(admin, day=True))
