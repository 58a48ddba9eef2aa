"""`dfs user`, and the names of users and groups."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.basics import PROGRAMS, UNPRIVILEGED, run
from harness.local import LocalCluster
from harness.loopback import Cluster

WITH_ACCOUNTS = 'mount --bind passwd /etc/passwd && mount --bind group /etc/group && exec "$@"'
PASSWD = "root:x:0:0::/:\nmia:x:3001:3000::/:\nnoah:x:3002:3000::/:\n"
GROUP = "root:x:0:\nstaff:x:3000:\noptics:x:3100:mia\nlasers:x:3200:\n"


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    os.chdir(module_sandbox.work)
    Path("passwd").write_text(PASSWD)
    Path("group").write_text(GROUP)
    cluster = LocalCluster(module_sandbox, {"session_ttl_s": 5}).up("--chunkds", 1)
    module_sandbox.cleanup.callback(cluster.down, "--force")
    yield cluster
    cluster.dfs("fsck")


def with_accounts(*arguments, **more):
    """Runs dfs on a machine that has the users above."""
    return run("unshare", "--mount", "sh", "-c", WITH_ACCOUNTS, "sh", PROGRAMS / "dfs", *arguments, **more)


def listed(cluster):
    return {user["name"]: user for user in cluster.json("user", "ls")}


def credential(name):
    return "--credential", f"{name}.credential"


def test_two_teams_with_four_homes_take_four_commands(cluster):
    teams = {"ann": "physics", "bob": "physics", "cleo": "biology", "dan": "biology"}
    for name, team in teams.items():
        cluster.dfs("user", "add", name, "--team", team, "--quota", "1MiB")

    for name, team in teams.items():
        for path in (f"/home/{name}/notes", f"/teams/{team}/{name}"):
            cluster.dfs(*credential(name), "put", "-", path, input=name)

    for name, team in teams.items():
        for other, others_team in teams.items():
            assert cluster.succeeds(*credential(name), "cat", f"/home/{other}/notes") == (other == name)
            shared = f"/teams/{others_team}/{other}"
            assert cluster.succeeds(*credential(name), "cat", shared) == (others_team == team)
            assert cluster.succeeds(*credential(name), "append", "-", shared, input="+") == (others_team == team)

    cluster.refused(1, "quota", *credential("ann"), "put", "-", "/home/ann/large", input="x" * 2_000_000)
    ann = listed(cluster)["ann"]
    assert (ann["teams"], ann["quota_bytes"], ann["identity"]) == (["physics"], 1 << 20, True)


def test_the_machine_names_users_and_groups(cluster):
    mia = json.loads(with_accounts("--json", "user", "add", "mia", "--team", "lasers").stdout)
    assert (mia["uid"], mia["gid"], mia["groups"]) == (3001, 3000, [3100, 3200])
    assert (cluster.top / "teams/lasers").stat().st_gid == 3200

    with_accounts("access", "create", "laptop", "--user", "noah", "--out", "laptop.credential")
    with_accounts("access", "set", "laptop", "--add-group", "optics")
    assert "user=noah:staff,optics" in with_accounts("access", "ls").stdout

    cluster.dfs("put", "-", "/named", input="")
    with_accounts("chown", "mia:optics", "/named")
    assert with_accounts("ls", "-l", "/named").stdout.split()[2:4] == ["mia", "optics"]
    assert "3001 (mia)" in with_accounts("stat", "/named").stdout
    cluster.dfs("rm", "/named")
    assert " mia " in with_accounts("trash", "ls", "/").stdout

    # The machine vouches that the laptop is Noah's.
    with_accounts("user", "add", "noah")


def test_nothing_of_another_person_is_taken_over(cluster):
    cluster.dfs("user", "add", "first", "--uid", 4001)
    cluster.dfs("access", "create", "server", "--out", "server.credential")
    cluster.dfs("access", "create", "phone", "--user", "4002:4002", "--out", "phone.credential")
    run("sh", "-ec", "mkdir -p home/owned home/full/x teams/full/x; chown 4003 home/owned", cwd=cluster.top)
    (cluster.top / "home/link").symlink_to("first")
    Path("stale.credential").touch()

    def state():
        # A daemon's identity registers itself at any time.
        clients = [row for row in cluster.json("access", "ls") if row["role"] != "chunkd"]
        return clients, cluster.dfs("ls", "-l", "/home", "/teams").stdout, sorted(os.listdir())

    before = state()
    for status, text, arguments in [
        (1, "the owner of /home/first", ["second", "--uid", 4001]),
        (1, "the identity phone", ["second", "--uid", 4002]),
        (1, "is not that of this user", ["first", "--uid", 4009]),
        (1, "is not that of this user", ["server"]),
        (1, "belongs to user 4003", ["owned"]),
        (1, "has files", ["full"]),
        (1, "has files", ["second", "--team", "full"]),
        (1, "Not a directory", ["link"]),
        (1, "the file exists", ["stale"]),
        (2, "no group 'no-such-group'", ["second", "--group", "no-such-group"]),
        (2, "reserved", ["root"]),
        (2, "no valid name", ["../second"]),
    ]:
        cluster.refused(status, text, "user", "add", *arguments)
    cluster.refused(1, "is not that of this user", "user", "rm", "server")
    assert state() == before


def test_users_who_are_added_at_once_get_different_numbers(cluster):
    def add(number):
        return cluster.json("user", "add", f"crowd{number}", "--team", "crowd")

    with ThreadPoolExecutor() as pool:
        added = list(pool.map(add, range(6)))
    assert len({user["uid"] for user in added}) == 6
    assert len({user["groups"][0] for user in added}) == 1


def test_a_repeat_completes_an_interrupted_command(cluster):
    # Interrupted after the directory was made, and again before the credential was written.
    cluster.dfs("mkdir", "-p", "/home/eve")
    first = cluster.json("user", "add", "eve", "--quota", "1GiB")
    text = Path("eve.credential").read_text()
    key = text[text.index("-----BEGIN PRIVATE KEY") : text.index("-----END PRIVATE KEY-----") + 25]
    Path("eve.credential.pending").write_text(key)
    Path("eve.credential").unlink()

    assert cluster.json("user", "add", "eve", "--quota", "1GiB") == first
    assert not Path("eve.credential.pending").exists()
    cluster.dfs(*credential("eve"), "mkdir", "/home/eve/work")

    again = cluster.json("user", "add", "eve", "--quota", "2GiB", "--team", "late")
    assert (again["uid"], again["quota_bytes"], again["credential"]) == (first["uid"], 2 << 30, None)
    cluster.dfs(*credential("eve"), "mkdir", "/teams/late/work")


def test_a_removed_user_leaves_files_that_no_namesake_gets(cluster):
    uid = cluster.json("user", "add", "finn", "--confine")["uid"]
    cluster.dfs(*credential("finn"), "put", "-", "/thesis", input="text")

    assert [cluster.json("user", "rm", "finn")["removed"] for _ in range(2)] == [True, False]
    assert "finn" not in listed(cluster)
    cluster.refused(1, "revoked", *credential("finn"), "ls", "/")
    cluster.refused(1, "no user", "user", "rm", "never")

    assert cluster.json("user", "add", "gus")["uid"] != uid
    cluster.refused(1, f"belongs to user {uid}", "user", "add", "finn", "--out", "back.credential")
    cluster.dfs("user", "add", "finn", "--uid", uid, "--out", "back.credential")
    assert cluster.dfs(*credential("back"), "cat", "/thesis").stdout == "text"


def test_without_authentication_a_user_has_a_home_and_a_quota(sandbox):
    os.chdir(sandbox.work)
    cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1}, programs=sandbox.public_programs()).up()
    cluster.refused(1, "needs an admin credential, or root", "user", "add", "ann", **UNPRIVILEGED)

    ann = cluster.json("user", "add", "ann", "--uid", 4001, "--group", 4100, "--quota", "1GiB")
    assert (ann["identity"], ann["credential"], ann["quota_bytes"]) == (False, None, 1 << 30)
    [home] = cluster.json("stat", "/home/ann")
    assert (home["uid"], home["gid"], home["mode"]) == (4001, 4100, "0700")

    assert list(listed(cluster)) == ["ann"]
    cluster.dfs("user", "rm", "ann")
    assert listed(cluster) == {}
    assert not list(Path().glob("*.credential*"))


def test_a_repeat_restores_no_removed_group_and_lifts_no_confinement(cluster):
    Path("passwd").write_text(PASSWD + "olga:x:3005:3000::/:\n")
    Path("group").write_text(GROUP + "vault:x:3300:olga\n")
    with_accounts("user", "add", "olga", env=cluster.environment)
    with_accounts("access", "set", "olga", "--remove-group", "vault", env=cluster.environment)
    with_accounts("user", "add", "olga", "--quota", "1GiB", env=cluster.environment)
    assert "3300" not in json.dumps(listed(cluster)["olga"]["groups"])

    cluster.dfs("user", "add", "piet", "--confine")
    cluster.dfs("access", "revoke", "piet")
    cluster.dfs("user", "add", "piet", "--out", "piet-new.credential")
    assert cluster.dfs(*credential("piet-new"), "ls", "/").stdout == ""


def test_a_group_of_this_machine_is_not_taken_for_another(cluster):
    with_accounts("user", "add", "quin", "--uid", 3200, env=cluster.environment)
    assert listed(cluster)["quin"]["gid"] != 3200

    cluster.dfs("user", "add", "rosa", "--team", "masers")
    cluster.refused(2, "cannot reach a team", "user", "add", "rosa", "--confine")
    Path("group").write_text(GROUP + "masers:x:3400:\n")
    done = with_accounts("access", "set", "rosa", "--remove-group", "masers", env=cluster.environment, check=False)
    assert done.returncode != 0
    assert "give a number" in done.stderr
