"""`dfs access export` and `import`."""

import json
import os
from pathlib import Path

from harness.sites import Sites


def active(site):
    """Without the chunk daemons, which register at any time."""
    return {row["name"]: row for row in site.json("access", "ls") if row["state"] == "active" and row["role"] != "chunkd"}


def test_a_second_site_gets_the_identities_and_no_more_access(sandbox):
    os.chdir(sandbox.work)
    sites = Sites(sandbox, masters=1).up()
    source, target = sites.source, sites.target
    source.dfs("user", "add", "ann", "--group", "4100,4200", "--confine")
    source.dfs("user", "add", "bob")
    source.dfs("access", "create", "guest", "--read-only", "--expires", "30d", "--out", "guest.credential")

    def export():
        text = source.dfs("access", "export").stdout
        Path("identities.json").write_text(text, encoding="utf-8-sig", newline="\r\n")
        return text

    arguments = ("access", "import", "identities.json", "--map", "/home=/copy", "--skip", "mirror")

    def actions(*more):
        return {row["name"]: row["action"] for row in target.json(*arguments, *more)}

    def refusal():
        before = active(target)
        done = target.dfs(*arguments, check=False)
        assert (done.returncode, active(target)) == (1, before)
        return done.stderr

    assert [row["name"] for row in json.loads(export())["identities"]] == ["ann", "bob", "guest", "mirror"]
    assert "/copy/ann" in refusal()

    target.dfs("mkdir", "-p", "/copy/ann/work")
    assert actions("--dry-run") == actions() == dict.fromkeys(["ann", "bob", "guest"], "create")
    assert set(actions().values()) == {"none"}
    assert target.dfs("--credential", "credentials/ann.credential", "ls", "/").stdout == "work\n"
    assert active(target)["ann"]["user"] == active(source)["ann"]["user"]
    assert active(target)["guest"]["expires"] and active(target)["guest"]["read_only"]

    # What takes access away follows by itself.
    source.dfs("access", "set", "ann", "--remove-group", 4200)
    source.dfs("user", "rm", "bob")
    export()
    assert actions() == {"ann": "change", "bob": "revoke", "guest": "none"}

    source.dfs("access", "set", "ann", "--add-group", 4300)
    target.dfs("access", "revoke", "guest")
    export()
    errors = refusal()
    assert "ann: the file gives it" in errors and "guest: it was revoked" in errors
    assert actions("--force", "--out", "again") == {"ann": "change", "bob": "none", "guest": "create"}

    # The path of a removed root is now that of another directory.
    source.dfs("rm", "-r", "/home/ann")
    source.dfs("mkdir", "/home/ann")
    done = source.dfs("access", "export", check=False)
    assert (done.returncode, '"ann"' in done.stdout) == (1, False)
