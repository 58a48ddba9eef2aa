"""The quotas and snapshot schedules of a mirrored tree, through a promotion and a failback."""

import os

import pytest

from harness.basics import wait_for

from .pair import MIB, noise

USER = 1234


def quotas(site, top):
    """By the path below `top`, the uid and the gid."""
    return {(quota["path"].removeprefix(top), quota.get("uid"), quota.get("gid")): quota["quota_bytes"] for quota in site.json("quota", "ls", top)}


def set_quota(site, path, mibs, *options):
    site.dfs("quota", "set", path, "--bytes", mibs * MIB, *options)


def daily(site, path):
    return site.json("snapshot", "schedule", path)["daily"]


def user_identity(site, name):
    credential = site.home / f"{name}.credential"
    site.dfs("access", "create", name, "--user", f"{USER}:{USER}", "--out", credential)
    return credential


def test_a_promotion_applies_the_settings_of_its_pass(pair):
    for name in ("home", "old", "gone"):
        (pair.original / name).mkdir()
    os.chown(pair.original / "home", USER, USER)
    (pair.original / "home/large").write_bytes(noise(2 * MIB))
    home = f"{pair.path}/home"

    # The tree is over this quota.
    set_quota(pair.source, home, 1, "--history", 7 * MIB)
    set_quota(pair.source, pair.path, 50, "--user", USER, "--history", "off")
    set_quota(pair.source, pair.path, 60, "--group", USER)
    set_quota(pair.source, f"{pair.path}/old", 3)
    set_quota(pair.source, f"{pair.path}/gone", 4)
    pair.source.dfs("--credential", user_identity(pair.source, "user"), "snapshot", "schedule", home, "--daily", 3)
    pair.mirror()
    assert quotas(pair.target, pair.path) == {} and pair.verify()["settings"] == 6

    set_quota(pair.source, pair.path, 55, "--user", USER)
    pair.source.dfs("quota", "rm", f"{pair.path}/gone")
    verified = pair.verify()
    changed = [(found["path"], found["kind"], found["bytes"]) for found in verified["changed_settings"]]
    assert verified["ok"] and changed == [(".", "user_quota", 55 * MIB), ("gone", "quota", None)]

    (pair.original / "old").rename(pair.original / "new")
    pair.passes()
    assert pair.verify()["changed_settings"] == []
    assert len(pair.target.json("mirror", "status", pair.path)["settings"]) == 5

    promoted = pair.promote()
    assert (promoted["applied_settings"], promoted["unapplied_settings"]) == (5, [])
    assert quotas(pair.target, pair.path) == quotas(pair.source, pair.path)
    allowances = {quota["quota_bytes"]: quota.get("quota_history_bytes") for quota in pair.target.json("quota", "ls")}
    assert (allowances[MIB], allowances[55 * MIB]) == (7 * MIB, None)
    pair.target.refused(1, "quota exceeded", "put", pair.original / "home/large", f"{home}/more")

    # The schedule runs, and is still its user's.
    wait_for("a scheduled snapshot", lambda: pair.target.json("snapshot", "ls", home))
    pair.target.dfs("--credential", user_identity(pair.target, "user"), "snapshot", "schedule", home, "--daily", 5)


def test_settings_come_back_in_a_failback_and_each_site_keeps_its_own(pair):
    for name in ("raised", "freed", "short-lived", "late"):
        (pair.original / name).mkdir()
    raised, freed, short_lived, late = [f"{pair.path}/{name}" for name in ("raised", "freed", "short-lived", "late")]
    set_quota(pair.source, pair.path, 100)
    set_quota(pair.source, raised, 1)
    set_quota(pair.source, freed, 1)
    pair.mirror()
    set_quota(pair.source, late, 9)
    set_quota(pair.target, pair.path, 80)

    [unapplied] = pair.promote()["unapplied_settings"]
    assert (unapplied["setting"]["bytes"], unapplied["cause"]) == (100 * MIB, "the target has its own")
    set_quota(pair.target, raised, 5)
    pair.target.dfs("quota", "rm", freed)
    pair.target.dfs("snapshot", "schedule", short_lived, "--daily", 2)
    wait_for("a scheduled snapshot", lambda: pair.target.json("snapshot", "ls", short_lived))
    (pair.copy / "raised/file").write_bytes(noise(2 * MIB))

    back = pair.reversed()
    back.mirror()
    [stranded] = pair.source.json("mirror", "stranded", pair.path)["settings"]
    assert (stranded["path"], stranded["bytes"]) == ("late", 9 * MIB)
    back.promote()
    assert quotas(pair.source, pair.path) == {("", None, None): 100 * MIB, ("/raised", None, None): 5 * MIB}
    assert daily(pair.source, short_lived) == 2

    # The second site's earlier quota stops no pass. Its snapshot does, because it may have the only copy of a file.
    wait_for("a scheduled snapshot", lambda: pair.source.json("snapshot", "ls", short_lived))
    pair.source.dfs("snapshot", "schedule", short_lived, "--off")
    pair.source.dfs("snapshot", "rm", short_lived, pair.source.json("snapshot", "ls", short_lived)[0]["name"])
    (pair.original / "short-lived").rmdir()
    set_quota(pair.source, raised, 20)
    (pair.original / "raised/more").write_bytes(noise(4 * MIB))
    with pytest.raises(AssertionError, match="snapshots"):
        pair.mirror()

    [kept] = pair.target.json("snapshot", "ls", short_lived)
    pair.target.dfs("snapshot", "rm", short_lived, kept["name"])
    pair.mirror()
    assert quotas(pair.target, pair.path) == {("", None, None): 80 * MIB}


def test_the_default_quota_for_each_user_is_carried(pair):
    set_quota(pair.source, pair.path, 3, "--each-user")
    pair.mirror()
    [carried] = pair.target.json("mirror", "status", pair.path)["settings"]
    assert carried["kind"] == "default_user_quota"

    pair.promote()
    assert quotas(pair.target, pair.path) == quotas(pair.source, pair.path) == {("", None, None): 3 * MIB}


def test_a_failback_that_is_given_up_restores_the_settings(pair):
    set_quota(pair.source, pair.path, 30)
    pair.mirror()
    pair.promote()
    (pair.copy / "newer").write_bytes(noise(16 * MIB))
    back = pair.reversed()
    back.start_slow_pass()
    back.stop()
    assert quotas(pair.source, pair.path) == {}

    back.promote("--complete")
    assert quotas(pair.source, pair.path) == {("", None, None): 30 * MIB}


def test_a_confined_mirror_cannot_set_the_quotas_of_its_root(pair):
    tenant = pair.target.home / "tenant.credential"
    pair.target.dfs("mkdir", pair.path)
    pair.target.dfs("access", "create", "tenant", "--path", pair.path, "--out", tenant)
    set_quota(pair.target, pair.path, 10)
    pair.arguments = [pair.path, "/", "--from", pair.credential, "--credential", tenant]

    (pair.original / "dir").mkdir()
    set_quota(pair.source, pair.path, 1000)
    set_quota(pair.source, pair.path, 500, "--user", USER)
    set_quota(pair.source, f"{pair.path}/dir", 2, "--history", 900 * MIB)
    pair.mirror()

    # Not even through an admin's promotion.
    assert len(pair.promote()["unapplied_settings"]) == 2
    assert quotas(pair.target, pair.path) == {("", None, None): 10 * MIB, ("/dir", None, None): 2 * MIB}
    (pair.copy / "dir/file").write_bytes(noise(MIB))
    (pair.copy / "dir/file").unlink()

    def history():
        return {quota["path"]: quota["history_bytes"] for quota in pair.target.json("quota", "ls", pair.path)}

    wait_for("the trash counts in the admin's allowance", lambda: history()[pair.path] >= MIB)
    assert history()[f"{pair.path}/dir"] == 0
