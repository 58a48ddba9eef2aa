"""On a mount, a user needs no credential, and has exactly the rights that the mount gives."""

import itertools
import json
import os
import re
import subprocess

import pytest

from harness.basics import refused, run, wait_for
from scenarios.compatibility.json_shapes import Catalog, shape_of
from scenarios.everyday.secure_cluster import SecureCluster

ANN, BEN, CAT = 1001, 1002, 1003
TEAM = 2000

pytestmark = pytest.mark.needs("setpriv", "unshare")


class Person:
    """A local user. The machine's settings name a credential that only root can read."""

    def __init__(self, site, uid, *, groups=(), credential=None, wrapper=()):
        self.program = site.public / "dfs"
        self.uid = uid
        self.prefix = [*wrapper, "setpriv", f"--reuid={uid}", f"--regid={uid}"]
        self.prefix.append(f"--groups={','.join(map(str, groups))}" if groups else "--clear-groups")
        self.environment = {"PATH": os.environ["PATH"], "XDG_CONFIG_HOME": str(site.home / "xdg")}
        if credential:
            self.environment["DFS_CREDENTIAL"] = str(credential)

    def shell(self, script):
        return run(*self.prefix, "sh", "-ec", script, env=self.environment, cwd="/").stdout

    def dfs(self, *arguments, cwd="/", **more):
        return run(*self.prefix, self.program, *arguments, env=self.environment, cwd=cwd, **more)

    def json(self, *arguments, **more):
        return json.loads(self.dfs("--json", *arguments, **more).stdout)

    def refused(self, text, *arguments, status=1, cwd="/"):
        refused(status, re.escape(text), *self.prefix, self.program, *arguments, env=self.environment, cwd=cwd, may_print=True)

    def trash(self, *arguments):
        return sorted(entry["path"] for entry in self.json("trash", "ls", *arguments))


@pytest.fixture(scope="module")
def site(module_sandbox):
    site = SecureCluster(module_sandbox)
    site.public = module_sandbox.public_programs()
    site.up()
    site.top = site.mount_with_identity("machine", "")

    (site.home / "xdg/dfs").mkdir(parents=True)
    settings = f'masters = ["{site.address["master-1"]}"]\ncredential = "{site.home}/machine.credential"\n'
    (site.home / "xdg/dfs/config.toml").write_text(settings)
    return site


def make_home(site, path, uid):
    home = site.top / path
    home.mkdir(parents=True)
    home.chmod(0o700)
    os.chown(home, uid, uid)
    site.dfs("sync", site.top)
    site.dfs("quota", "set", f"/{path}", "--bytes", "64MiB")
    return home


def confined(site, name, path, uid):
    credential = site.home / f"{name}.credential"
    site.dfs("access", "create", name, "--path", path, "--user", f"{uid}:{uid}", "--out", credential)
    os.chown(credential, uid, uid)
    return Person(site, uid, credential=credential)


@pytest.fixture(scope="module")
def people(site):
    """Each has a private home, with a version, a snapshot and a removed file."""
    homes = {name: make_home(site, f"home/{name}", uid) for name, uid in (("ann", ANN), ("ben", BEN), ("cat", CAT))}
    people = {"ann": Person(site, ANN), "ben": Person(site, BEN), "cat": confined(site, "cat", "/home/cat", CAT)}

    for name, person in people.items():
        person.home = home = homes[name]
        person.dfs("set", "--versions", 3, home)
        person.shell(f"cd {home}; echo first {name} >notes; echo {name} >of-{name}; sync notes of-{name}")
        person.dfs("snapshot", "create", home, f"by-{name}")
        person.shell(f"cd {home}; echo second >notes; rm of-{name}")
        person.dfs("sync", home)
    return people


@pytest.mark.parametrize("name", ["ann", "ben", "cat"])
def test_nobody_sees_or_changes_what_is_anothers(site, people, name):
    person = people[name]
    assert [path.rsplit("/", 1)[1] for path in person.trash()] == [f"of-{name}"]

    for other, owner in people.items():
        if other == name:
            continue

        for home in (owner.home, f"/home/{other}"):
            for command in (
                ("cat", f"{home}/notes"),
                ("ls", home),
                ("du", home),
                ("versions", "ls", f"{home}/notes"),
                ("versions", "cat", f"{home}/notes"),
                ("versions", "restore", f"{home}/notes"),
                ("snapshot", "create", home, "intruder"),
                ("snapshot", "restore", home, f"by-{other}"),
                ("snapshot", "rm", home, f"by-{other}"),
                ("trash", "restore", f"{home}/of-{other}"),
                ("quota", "set", home, "--bytes", "1GiB"),
                ("set", "--versions", 1, home),
            ):
                done = person.dfs(*command, check=False)
                assert done.returncode == (2 if name == "cat" and home == owner.home else 1), done
                assert f"first {other}" not in done.stdout

            for command in (("snapshot", "ls", home), ("trash", "ls", home), ("quota", "ls", home), ("trash", "empty", home)):
                shown = person.dfs(*command, check=False).stdout
                assert not re.search(f"(by|of)-{other}|64", shown), (command, shown)

        assert len(owner.trash()) == 1
        assert (owner.home / "notes").read_text() == "second\n"
        assert os.listdir(owner.home / ".snapshots") == [f"by-{other}"]


@pytest.mark.parametrize("name", ["ann", "ben", "cat"])
def test_each_helps_themselves(people, name):
    person = people[name]
    home = person.home
    assert "64" in person.dfs("quota", "ls", home).stdout
    assert person.json("du", home) == person.json("du", home, cwd=home)
    assert person.json("df")["total_bytes"]
    assert f"by-{name}" in person.dfs("snapshot", "ls", home).stdout
    assert person.dfs("versions", "cat", "notes", cwd=home).stdout == f"first {name}\n"

    person.dfs("trash", "restore", home / f"of-{name}")
    person.dfs("versions", "restore", home / "notes")
    assert person.shell(f"cat {home}/of-{name} {home}/notes") == f"{name}\nfirst {name}\n"

    person.shell(f"echo third >{home}/notes")
    person.dfs("snapshot", "restore", ".", f"by-{name}", "notes", "--force", cwd=home)
    assert person.shell(f"cat {home}/notes") == f"first {name}\n"
    person.dfs("snapshot", "rm", home, f"by-{name}")
    person.refused("ermitted", "quota", "set", home, "--bytes", "1GiB")


def test_groups_count_as_on_the_mount(site):
    shared = site.top / "team"
    shared.mkdir()
    (shared / "plan").write_text("plan")
    os.chown(shared, 0, TEAM)
    shared.chmod(0o770)

    assert Person(site, ANN, groups=[TEAM]).dfs("cat", shared / "plan").stdout == "plan"
    Person(site, ANN).refused("Permission denied", "cat", shared / "plan")


def test_a_path_may_lead_into_the_mount_through_a_symlink_and_a_closed_top(site):
    home = make_home(site, "closed/ann", ANN)
    home.parent.chmod(0o711)
    closed = site.mount("closed", options=f"subdir=/closed,credential={site.home}/machine.credential")
    link = site.home / "link"
    link.symlink_to(closed)

    ann = Person(site, ANN)
    ann.shell(f"echo text >{link}/ann/file; sync {link}/ann/file; rm {link}/ann/file")
    ann.dfs("sync", link / "ann")
    ann.dfs("trash", "restore", link / "ann/file")
    assert (home / "file").read_text() == "text\n"

    ann.shell(f"cd {link}/ann; mkdir sub; ln -s {link}/ann absolute; ln -s /etc local; rm file")
    ann.dfs("trash", "restore", f"{link}/ann/sub/../file")
    assert ann.dfs("cat", link / "ann/absolute/file").stdout == "text\n"
    ann.refused("leads out of", "cat", link / "ann/local/passwd", status=2)
    ann.dfs("rm", link / "ann/local")
    assert sorted(os.listdir(home)) == ["absolute", "file", "sub"]
    site.stop("closed")


def test_a_symlink_into_the_mount_never_loses_its_target(site):
    home = make_home(site, "linked/ann", ANN)
    ann = Person(site, ANN)
    ann.shell(f"cd {home}; mkdir data; echo kept >data/file; echo other >other; ln -s data inner; sync data/file other")
    to_dir, to_file = site.home / "to-dir", site.home / "to-file"
    to_dir.symlink_to(home / "data")
    to_file.symlink_to(home / "data/file")

    for command in (
        ("rm", "-r", to_dir),
        ("rm", "-r", f"{to_dir}/"),
        ("rm", home / "other", to_file),
        ("mv", to_dir, home / "moved"),
        ("mv", f"{to_dir}/.", home / "moved"),
        ("mv", home / "other", to_file),
        ("ln", "-f", home / "other", to_file),
    ):
        ann.refused("is a symlink outside the mount", *command, status=2)
    ann.refused("cannot be moved", "mv", f"{home}/inner/.", home / "moved")

    # With a credential of one's own, it is a path of the cluster.
    site.refused(1, "No such file", "rm", "-r", to_dir)
    assert sorted(os.listdir(home)) == ["data", "inner", "other"]
    assert (home / "data/file").read_text() == "kept\n"

    ann.dfs("mv", home / "other", to_dir)
    ann.dfs("rm", to_dir / "other")
    assert [os.path.basename(path) for path in ann.trash(to_dir)] == ["other"]


def in_sandbox(site, script):
    """A wrapper that runs a command in a mount namespace of its own, where the script has mounted /mnt."""
    return ["unshare", "--mount", "sh", "-ec", f'{script}; umount -l {site.top}; exec "$@"', "-"]


def test_a_bind_mount_gives_only_its_directory_and_a_read_only_one_no_changes(site):
    home = make_home(site, "bound/ann", ANN)
    Person(site, ANN).shell(f"cd {home}; mkdir -p project/raw; echo a >private; echo b >project/b; echo c >project/c")
    Person(site, ANN).shell(f"cd {home}; sync private project/*; rm private project/c")
    site.dfs("sync", site.top)

    inside = Person(site, ANN, wrapper=in_sandbox(site, f"mount --bind {home}/project /mnt"))
    assert inside.trash() == ["/c"]
    assert inside.dfs("ls", "/..").stdout.split() == ["b", "raw"]

    reader = Person(site, ANN, wrapper=in_sandbox(site, f"mount --bind -o ro {home}/project /mnt"))
    assert reader.dfs("cat", "/mnt/b").stdout == "b\n"
    reader.refused("ead-only", "trash", "restore", "/mnt/c")
    reader.refused("ead-only", "rm", "/mnt/b")

    masked = Person(site, ANN, wrapper=in_sandbox(site, f"mount --bind {home}/project /mnt; mount -t tmpfs none /mnt/raw"))
    masked.refused("other mounts cover a part of it", "ls", "/mnt")

    inside.dfs("trash", "restore", "/mnt/c")
    assert sorted(os.listdir(home / "project")) == ["b", "c", "raw"]


def test_a_relative_path_outside_a_mount_is_the_shells(site):
    home = make_home(site, "relative/ann", ANN)
    closed = make_home(site, "relative/ben", BEN)
    site.dfs("quota", "set", "/relative/ben", "--bytes", "1MiB")
    ann = Person(site, ANN)
    ann.shell(f"cd {home}; echo kept >thesis; sync thesis; rm thesis")
    site.dfs("sync", site.top)
    local = site.home / "relative"
    local.mkdir(0o755)
    (local / "papers").symlink_to(home)

    for command in (("trash", "empty", "."), ("rm", "-r", "relative/ann")):
        ann.refused("is not in a mount of dfs", *command, status=2, cwd=local)
    ann.dfs("trash", "restore", "papers/thesis", cwd=local)
    assert (home / "thesis").read_text() == "kept\n"

    ann.refused("Permission denied", "quota", "ls", closed)


def test_a_mounts_path_never_stands_for_the_same_path_in_the_trash(site):
    home = make_home(site, "twin/ann", ANN)
    Person(site, ANN).shell(f"cd {home}; mkdir -p old mnt/old; rmdir old mnt/old")
    site.dfs("sync", site.top)
    ann = Person(site, ANN, wrapper=in_sandbox(site, f"mount --bind {home} /mnt"))

    for command in ("empty", "restore", "ls"):
        ann.refused("is ambiguous: give /old ", "trash", command, "/mnt/old", status=2)
    ann.refused("leads out of", "trash", "empty", "/mnt/..", status=2)
    assert ann.trash() == ["/mnt/old", "/old"]

    ann.dfs("trash", "empty", "/mnt/mnt/old")
    assert ann.trash("/mnt/old") == ["/old"]

    ann.dfs("rm", "-r", "/mnt/mnt")
    ann.refused("is ambiguous: give / ", "trash", "empty", "/mnt", status=2)
    assert ann.trash() == ["/mnt", "/old"]


def test_a_directory_that_another_mount_covers_stays_hidden(site):
    home = make_home(site, "covered/ann", ANN)
    hidden = site.top / "covered/hidden"
    hidden.mkdir()
    (hidden / "file").write_text("text")

    run("mount", "-t", "tmpfs", "none", hidden)
    try:
        ann = Person(site, ANN)
        ann.refused("other mounts cover", "cat", "/covered/hidden/file", cwd=site.top)
        assert ann.dfs("pwd", cwd=home).stdout == "/\n"
    finally:
        run("umount", hidden)


def test_a_bind_mount_shows_no_version_from_when_its_directory_was_private(site):
    home = make_home(site, "moved/ben", BEN)
    ben = Person(site, BEN)
    ben.dfs("set", "--versions", 3, home)
    ben.shell(f"cd {home}; mkdir paper; echo draft >paper/text; sync paper/text; echo final >paper/text; sync paper/text")
    assert "draft" in ben.dfs("versions", "cat", home / "paper/text").stdout

    (home / "paper").rename(site.top / "moved/paper")
    ann = Person(site, ANN, wrapper=in_sandbox(site, f"mount --bind {site.top}/moved/paper /mnt"))
    assert ann.dfs("cat", "/mnt/text").stdout == "final\n"
    assert [version for version in ann.json("versions", "ls", "/mnt/text") if not version["current"]] == []

    earlier = subprocess.Popen([*ann.prefix, ann.program, "watch", "--from", "0", "/mnt"], env=ann.environment, stdout=subprocess.PIPE, text=True)
    try:
        assert "missed" in next(line for line in earlier.stdout if "missed" in line or "text" in line)
    finally:
        earlier.kill()
        earlier.wait()


def test_only_a_path_of_the_cluster_chooses_the_mount(site):
    here = make_home(site, "here", ANN)
    make_home(site, "there", ANN)
    there = site.mount("there", options=f"subdir=/there,credential={site.home}/machine.credential")
    ann = Person(site, ANN)
    ann.shell(f"echo text >{there}/source")

    ann.dfs("put", there / "source", "copy", cwd=here)
    ann.dfs("get", here / "copy", there / "back")
    assert (os.listdir(here), (there / "back").read_text()) == (["copy"], "text\n")
    site.stop("there")


def test_settings_of_another_cluster_are_not_replaced_by_a_mount(site):
    (site.home / "other/dfs").mkdir(parents=True)
    ann = Person(site, ANN)
    ann.environment["XDG_CONFIG_HOME"] = str(site.home / "other")

    for credential in (site.home / "machine.credential", "/missing"):
        (site.home / "other/dfs/config.toml").write_text(f'masters = ["127.0.0.1:1"]\ncredential = "{credential}"\n')
        ann.refused(str(credential), "ls", "/", status=2, cwd=site.top)


def test_a_walk_over_closed_directories_raises_no_alert(site):
    for number in range(60):
        (site.top / f"many/{number}").mkdir(0o700, parents=True)

    assert Person(site, BEN).dfs("tree", site.top / "many", check=False).stderr.count("Permission denied") == 60
    assert "/many/" not in site.dfs("audit", "--uid", BEN, "--since", "1h").stdout


def test_root_without_its_capabilities_gets_nothing(site):
    command = ["setpriv", "--bounding-set=-all", site.public / "dfs", "ls", site.top]
    refused(1, "root without all of its capabilities", *command, env={"PATH": os.environ["PATH"], "XDG_CONFIG_HOME": "/nowhere"})


def test_the_rule_of_the_mounts_identity_holds_and_its_revocation_ends_access(site):
    home = make_home(site, "tenant/ann", ANN)
    (home / "file").write_text("text")
    tenant = site.mount_with_identity("tenant", "--path /tenant --read-only")

    ann = Person(site, ANN)
    assert ann.dfs("ls", "/..", cwd=tenant).stdout.split() == ["ann"]
    ann.refused("ead-only", "rm", tenant / "ann/file")

    # An admin can name the files of that mount too.
    assert site.dfs("cat", tenant / "ann/file").stdout == "text"
    assert site.dfs("pwd", cwd=tenant).stdout == "/tenant\n"

    site.dfs("access", "revoke", "tenant")
    assert ann.dfs("--timeout", 5, "cat", tenant / "ann/file", check=False).returncode != 0
    site.kill("tenant")


def test_only_a_confined_mount_hides_the_changes_from_before_its_identity(site):
    home = make_home(site, "let/ann", ANN)
    ann = Person(site, ANN)
    ann.shell(f"cd {home}; mkdir previous; rmdir previous; sync .")
    whole, let = site.mount_with_identity("whole", ""), site.mount_with_identity("let", "--path /let")
    ann.shell(f"cd {home}; mkdir end; sync .")

    def replayed(path):
        command = [*ann.prefix, ann.program, "--json", "watch", "--from", "0", path]
        with subprocess.Popen(command, env=ann.environment, stdout=subprocess.PIPE, text=True) as watch:
            try:
                changes = (f"{change['op']} {change['path']}" for change in map(json.loads, watch.stdout))
                return list(itertools.takewhile(lambda change: not change.endswith("/end"), changes))
            finally:
                watch.kill()

    assert replayed(let / "ann") == [f"missed {let}/ann"]
    assert f"create {whole}/let/ann/previous" in replayed(whole / "let/ann")
    site.stop("whole", "let")


def test_a_confined_identity_never_takes_a_path_above_its_root_for_one_below(site):
    home = make_home(site, "lab/cat", CAT)
    cat = confined(site, "lab-cat", "/lab/cat", CAT)
    cat.shell(f"cd {home}; mkdir sub; echo mine >file; ln -s ../../file sub/up")

    assert cat.dfs("cat", "../file", cwd=home / "sub").stdout == "mine\n"
    cat.refused("leads out of", "rm", "../file", cwd=home, status=2)
    cat.refused("leads out of", "cat", "up", cwd=home / "sub", status=2)
    cat.refused("leads out of", "cat", home / "sub/up", status=2)
    cat.refused("leads out of", "mkdir", "-p", site.top / "lab/beside/x", status=2)
    assert sorted(os.listdir(home)) == ["file", "sub"]
    assert (home / "file").exists()


def test_the_doctor_asks_nothing_of_a_user_that_needs_root(site):
    ann = Person(site, ANN)
    checks = ann.json("doctor", cwd=site.top)["checks"]
    assert [check["status"] for check in checks if check["check"] == "credential"] == ["ok"]
    assert all(check["fix"].startswith("ask an admin") for check in checks if check.get("fix"))

    without_mount = Person(site, ANN, wrapper=in_sandbox(site, "true"))
    assert "ask an admin to mount" in without_mount.dfs("doctor", check=False).stdout


def test_a_user_without_settings_finds_the_cluster_and_cannot_administer_it(site):
    ann = Person(site, ANN)
    ann.refused("ask an admin", "access", "ls", status=2, cwd=site.top)

    ann.environment["XDG_CONFIG_HOME"] = "/nowhere"
    assert ann.dfs("pwd", cwd=site.top).stdout == "/\n"
    for command in (["user", "ls"], ["status"]):
        ann.refused("ask an admin to run it", *command, status=2, cwd=site.top)

    ann.environment["DFS_MASTERS"] = site.address["master-1"]
    assert ann.dfs("pwd", cwd=site.top).stdout == "/\n"


def test_top_and_watch_show_each_only_their_own(site):
    homes = {uid: make_home(site, f"busy/{uid}", uid) for uid in (ANN, BEN, CAT)}
    people = [Person(site, ANN), Person(site, BEN), confined(site, "busy-cat", f"/busy/{CAT}", CAT)]
    started = []

    def start(person, *command, **more):
        started.append(subprocess.Popen([*person.prefix, *map(str, command)], env=person.environment, cwd="/", **more))

    try:
        for person in people:
            person.events = site.home / f"events-{person.uid}"
            with person.events.open("w") as events:
                start(person, person.program, "--json", "watch", homes[CAT] if person.uid == CAT else site.top / "busy", stdout=events)
            start(person, "sh", "-c", f"cd {homes[person.uid]}; while sleep 0.1; do echo >by-{person.uid}; rm by-{person.uid}; done")

        for person in people:
            wait_for("a watcher sees its own changes", lambda person=person: person.events.read_text().count(f"by-{person.uid}") > 10)
            first_event = json.loads(person.events.read_text().splitlines()[0])
            Catalog(site.json("json-schema")).check("watch", shape_of([first_event]))

            top = wait_for("top shows work", lambda person=person: (report := person.json("top", "--once"))["users"] and report)
            assert [user["uid"] for user in top["users"]] == [person.uid]

            for other in set(homes) - {person.uid}:
                assert f"busy/{other}" not in json.dumps(top)
                assert f"by-{other}" not in person.events.read_text()
    finally:
        for process in started:
            process.kill()
            process.wait()
