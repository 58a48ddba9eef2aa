"""Links and keys through an upgrade, a restart, a restore and an alert."""

import hmac
import json
import shutil
import time

from harness.basics import wait_for
from harness.local import LocalCluster
from scenarios.gateway.site import User

from .access import ask, download, send, share


def start(sandbox, settings):
    site = LocalCluster(sandbox, settings, gateway=True).up("--chunkds", 1)
    sandbox.cleanup.callback(site.down, "--force")
    for name in ("file", "replaced"):
        (site.top / name).write_text("shared")
    return site, User(site, "ann", "--user", "1001:1001")


def link_of_release_0_2(user, path):
    expires = int(time.time() + 3600) * 1000
    mac = hmac.digest(user.secret.encode(), b"share link\0" + expires.to_bytes(8, "little") + path.encode(), "sha256")
    return {"url": f"/share?ticket={user.key}.{expires}.{mac[:16].hex()}&path={path}"}


def test_links_from_before_level_7_keep_working(sandbox):
    site, user = start(sandbox, {"initial_level": 6})
    links = [link_of_release_0_2(user, "/file"), share(user, "/file"), share(user, "/replaced")]
    assert User(site, "admin").dav("PUT", "/replaced", b"private").status == 204
    assert list(map(download, links)) == [b"shared", b"shared", 404]

    assert not ask(user, "POST", "connect")["replaceable"]
    assert send(User(site, "admin"), "POST", "revoke", name="gateway").status == 409
    assert send(User(site, "admin"), "POST", "revoke", name=User(site, "former", "--admin").name).status == 200
    for method, call in [("POST", "share"), ("GET", "links"), ("POST", "replace-secret")]:
        response = send(user, method, call, path="/file", expires="1h", password="p")
        assert (response.status, b"level 7" in response.data) == (501, True), call

    site.dfs("cluster", "upgrade")
    assert share(user, "/file")["id"]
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
    site.down()
    shutil.rmtree(site.home / "data/master-1")
    site.run(*master, "restore", site.work / "backup")
    verify()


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
