"""Links and keys through an upgrade, a restart, a restore and an alert."""

import hmac
import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from harness.basics import wait_for
from harness.local import LocalCluster
from scenarios.gateway.site import User

from .access import ask, download, send, share


def start(sandbox, settings, daemons=1):
    site = LocalCluster(sandbox, settings, gateway=True).up("--chunkds", daemons)
    sandbox.cleanup.callback(site.down, "--force")
    for name in ("file", "replaced"):
        (site.top / name).write_text("shared")
    return site, User(site, "ann", "--user", "1001:1001")


def link_from_before_level_7(user, path, file=None):
    """Such a link has no row. It names the file's inode, or else only its path."""
    expires = int(time.time() + 3600) * 1000
    binding = f"file={file.stat().st_ino}" if file else ""
    subject = f"{path}\0{binding}" if file else path
    mac = hmac.digest(user.secret.encode(), b"share link\0" + expires.to_bytes(8, "little") + subject.encode(), "sha256")
    return {"url": f"/share?ticket={user.key}.{expires}.{mac[:16].hex()}&path={path}&{binding}"}


def test_links_from_before_level_7_keep_working(sandbox):
    site, user = start(sandbox, {})
    links = [link_from_before_level_7(user, "/file")]
    links += [link_from_before_level_7(user, f"/{name}", site.top / name) for name in ("file", "replaced")]
    assert User(site, "admin").dav("PUT", "/replaced", b"private").status == 204
    assert list(map(download, links)) == [b"shared", b"shared", 404]

    ask(user, "POST", "replace-secret")
    assert list(map(download, links)) == [401] * 3


def test_links_and_keys_survive_a_restart_and_a_restore(sandbox):
    site, leaked = start(sandbox, {})
    site.dfs("backup", "now")
    ask(leaked, "POST", "replace-secret")
    wait_for("a backup has the new key", lambda: len(site.json("backup", "status")["backups"]) == 2)

    user = User(site, "ann")
    kept = share(user, "/file", password="right")
    withdrawn = share(user, "/file")
    ask(user, "POST", "withdraw-link", id=withdrawn["id"])

    def verify():
        site.up()
        assert [download(kept, "right"), download(kept), download(withdrawn)] == [b"shared", 401, 401]
        assert [caller.dav("GET", "/file").status for caller in (user, leaked)] == [200, 401]
        site.dfs("fsck")

    site.down()
    verify()

    master = ["dfs-master", "--config", site.config("master-1")]
    site.run(*master, "backup", site.work / "backup")
    site.kill("master-1", "gateway")
    shutil.rmtree(site.home / "data/master-1")
    site.run(*master, "restore", site.work / "backup")
    verify()


def test_a_restore_undoes_no_withdrawal_replacement_or_sign_out(sandbox):
    site, leaked = start(sandbox, {})
    owner, gone = User(site, "admin"), User(site, "admin")
    kept, withdrawn = share(owner, "/file"), share(owner, "/file")
    master = ["dfs-master", "--config", site.config("master-1")]
    site.run(*master, "backup", site.work / "backup")

    ask(leaked, "POST", "replace-secret")
    user = User(site, "ann")
    ask(gone, "POST", "sign-out")
    ask(owner, "POST", "withdraw-link", id=withdrawn["id"])
    site.kill("master-1", "gateway")
    shutil.rmtree(site.home / "data/master-1")
    site.run(*master, "restore", site.work / "backup")
    site.up()

    assert [download(kept), download(withdrawn)] == [b"shared", 401]
    assert [caller.dav("GET", "/file").status for caller in (user, leaked)] == [200, 401]
    assert [send(caller, "GET", "session").status for caller in (owner, gone)] == [200, 401]


def test_nothing_is_withdrawn_or_replaced_until_a_chunk_daemon_has_stored_it(sandbox):
    site, user = start(sandbox, {})
    owner = User(site, "admin")
    link = share(owner, "/file")
    daemons = [path.stem for path in (site.home / "conf").glob("chunkd-*.toml")]

    site.kill(*daemons)
    assert send(owner, "POST", "withdraw-link", id=link["id"]).status == 503
    assert send(user, "POST", "replace-secret").status == 503

    site.up()
    wait_for("the withdrawal completes", lambda: download(link) == 401)
    assert user.dav("GET", "/file").status == 200


def run_while_daemons_hang_in_turn(site, action, subjects):
    """Runs four actions for each of four daemons that hang, so some wait for four exchanges. The fifth answers."""
    directory = site.home / "data/chunkd-5"
    file = wait_for("the last daemon has a list", lambda: next(directory.rglob("REVOCATIONS"), None))
    running = []

    with ExitStack() as stack, ThreadPoolExecutor(len(subjects)) as pool:
        for turn in range(4):
            before = file.read_bytes()
            stack.enter_context(site.frozen(f"chunkd-{turn + 1}"))
            running += [pool.submit(action, subject) for subject in subjects[turn::4]]
            wait_for("the next exchange has begun", lambda before=before: file.read_bytes() != before)
        for future in running:
            future.result()


@pytest.mark.parametrize("level", [7, 8])
def test_daemons_that_hang_in_turn_fail_no_revocation(sandbox, level):
    site, _ = start(sandbox, {"initial_level": level}, daemons=5)
    names = [f"stolen-{number}" for number in range(16)]
    for name in names:
        site.dfs("access", "create", name, "--out", site.work / name)

    run_while_daemons_hang_in_turn(site, lambda name: site.dfs("access", "revoke", name), names)


def test_daemons_that_hang_in_turn_fail_no_withdrawal(sandbox):
    site, _ = start(sandbox, {}, daemons=5)
    owners = [User(site, "admin") for _ in range(16)]

    def withdraw(subject):
        owner, link = subject
        ask(owner, "POST", "withdraw-link", id=link["id"])
        assert download(link) == 401

    run_while_daemons_hang_in_turn(site, withdraw, [(owner, share(owner, "/file")) for owner in owners])


def test_a_user_keeps_the_secret_key_while_all_daemons_hang(sandbox):
    site, user = start(sandbox, {})
    ask(User(site, "admin"), "POST", "sign-out")
    before = site.json("access", "key", "ann")

    with site.frozen("chunkd-1"):
        assert send(user, "POST", "replace-secret").status == 503
    assert site.json("access", "key", "ann") == before
    assert user.dav("GET", "/file").status == 200


def test_at_level_7_a_sign_out_holds_at_its_gateway(sandbox):
    _, user = start(sandbox, {"initial_level": 7})
    ask(user, "POST", "sign-out")
    assert send(user, "GET", "session").status == 401


def test_no_mount_credential_escapes_an_alert(sandbox):
    rules = {"audit.mass_change_files": 5, "audit.new_file_s": 0, "audit.make_read_only": True}
    site, user = start(sandbox, rules)
    credential = site.work / "earlier.credential"
    credential.touch(0o600)
    credential.write_text(ask(user, "POST", "create-mount-credential", label="earlier")["credential"])
    site.top.chmod(0o777)
    for number in range(10):
        (site.top / str(number)).write_text("data")
    for number in range(10):
        user.dav("DELETE", f"/{number}")

    wait_for("the alert is raised", lambda: '"ann"' in json.dumps(site.json("alerts", check=False)))
    assert b"intrusion alert" in send(user, "POST", "create-mount-credential", label="pc").data

    wait_for("the identity is read-only", lambda: user.dav("PUT", "/new", b"").status == 403)
    site.refused(1, "an alert has made this identity read-only", "--credential", credential, "mkdir", "/made")
