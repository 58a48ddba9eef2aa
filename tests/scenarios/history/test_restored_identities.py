"""A restore moves an identity only to its own files, and gives no identity the files of another."""

import os

import pytest

from harness.basics import MIB, UNPRIVILEGED, run
from harness.calls import write_synced
from harness.loopback import Cluster

MOVES = 'dfs_master_request_duration_seconds_count{op="restore_identity_root"}'


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    programs = module_sandbox.public_programs()
    settings = {"replicas": 1, "authentication": "optional"}
    cluster = Cluster(module_sandbox, chunkds=1, settings=settings, programs=programs).up()
    cluster.mount()
    yield cluster
    cluster.dfs("fsck")


class Tree:
    """A new directory in the mount."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.name = os.urandom(4).hex()
        self.local = cluster.place("mount") / self.name
        self.local.mkdir()

    def __call__(self, path=""):
        return f"/{self.name}/{path}".rstrip("/")

    def shell(self, command):
        run("sh", "-ec", f"{command}; sync .", cwd=self.local)

    def identity(self, name, path, *rule):
        """The options with which dfs acts as a new identity that is confined to the path."""
        name = f"{name}-{self.name}"
        credential = self.cluster.home / f"{name}.credential"
        self.cluster.as_admin("access", "create", name, "--path", self(path), *rule, "--out", credential)
        return "--credential", credential


@pytest.fixture
def top(cluster):
    return Tree(cluster)


def listing(cluster, identity):
    return cluster.dfs(*identity, "ls", "/", check=False).stdout.split()


@pytest.mark.parametrize("is_purged", [False, True])
@pytest.mark.parametrize(("place", "rule"), [("b/p", []), ("a/given", ["--user", "1000:1000"])])
def test_a_former_owner_does_not_get_the_identity_of_a_directory(cluster, top, place, rule, is_purged):
    top.shell("mkdir -p a/p b; touch a/p/bait; chown -R 1000:1000 a")
    former = top.identity("a", "a", *rule)
    cluster.dfs(*former, "snapshot", "create", "/", "before")

    top.shell(f"mv a/p {place}; rm {place}/bait; touch {place}/own; chown -R 1001 {place}")
    victim = top.identity("b", place)
    top.shell(f"rm -r {place}")
    if is_purged:
        cluster.dfs("trash", "empty", top(place))

    cluster.dfs(*former, "snapshot", "restore", "/", "before", "p", check=False)
    assert os.listdir(top.local / "a/p") == ["bait"]
    assert listing(cluster, victim) == []


def test_only_an_owner_who_could_have_moved_a_home_takes_its_identity_along(cluster, top):
    top.shell("mkdir -p home/ann own; touch home/ann/notes; chown -R 1000:1000 home/ann own")
    ann = top.identity("ann", "home/ann")
    top.shell("rm -r home/ann")

    restore = ["trash", "restore", top("home/ann"), "--to", top("own/x")]
    cluster.refused(1, "stay locked out", *restore, **UNPRIVILEGED)
    assert listing(cluster, ann) == []


@pytest.mark.parametrize("rule", [[], ["--user", "1000:1000"]])
@pytest.mark.parametrize("restore", ["trash restore /p", "snapshot restore / before"])
def test_a_tenant_restores_the_identities_in_its_own_tree(cluster, top, restore, rule):
    top.shell("mkdir -p a/p; touch a/p/notes; chown -R 1000:1000 a")
    tenant = top.identity("a", "a", *rule)
    inner = top.identity("p", "a/p")
    cluster.dfs(*tenant, "snapshot", "create", "/", "before")
    cluster.dfs(*tenant, "rm", "-r", "/p")

    cluster.dfs(*tenant, *restore.split())
    assert listing(cluster, inner) == ["notes"]


@pytest.mark.parametrize(
    ("root", "mode", "path"),
    [("homes/ann", 700, "homes"), ("homes/ann", 755, "homes/ann/notes"), ("homes", 755, "homes")],
)
def test_a_refused_restore_leaves_identities_and_settings_in_the_trash(cluster, top, root, mode, path):
    top.shell(f"mkdir -m 750 homes; mkdir -m {mode} homes/ann; touch homes/ann/notes")
    cluster.dfs("quota", "set", top(root), "--bytes", "7GiB")
    identity = top.identity("ann", root)
    before = listing(cluster, identity)
    top.shell("rm -r homes; mkdir -m 755 homes")

    cluster.refused(1, "more users can enter", "trash", "restore", top(path))
    assert os.listdir(top.local / "homes") == []

    top.shell("mv homes new")
    cluster.dfs("trash", "restore", top("homes"))
    assert listing(cluster, identity) == before
    assert top(root) in cluster.dfs("quota", "ls", top()).stdout.split()


@pytest.mark.parametrize(
    "restore",
    [
        "trash restore {}/b",
        "trash restore {}/b/sub/file",
        "snapshot restore {} before",
        "snapshot restore {} before b/sub",
    ],
)
def test_a_new_tenant_does_not_get_the_files_of_a_revoked_one(cluster, top, restore):
    top.shell("mkdir -p b/sub; echo secret >b/sub/file")
    top.identity("old", "b")
    cluster.dfs("snapshot", "create", top(), "before")
    top.shell("rm -r b; mkdir b")
    cluster.as_admin("access", "revoke", f"old-{top.name}")
    top.identity("new", "b")

    done = cluster.dfs(*restore.format(top()).split(), check=False)
    assert (done.returncode, os.listdir(top.local / "b")) == (1, [])
    assert "an identity of its own" in done.stderr


def test_a_returning_tenant_does_not_get_the_trash_of_one_that_has_left(cluster, top):
    top.shell("mkdir b; touch b/own")
    first = top.identity("first", "b")
    cluster.dfs("snapshot", "create", top(), "before")
    top.shell("rm -r b; mkdir b")
    top.identity("second", "b")
    top.shell("echo secret >b/foreign; rm b/foreign")
    cluster.as_admin("access", "revoke", f"second-{top.name}")

    cluster.refused(1, "rename that first", "snapshot", "restore", top(), "before")
    assert "foreign" not in cluster.dfs(*first, "trash", "ls", check=False).stdout


def test_a_restored_home_takes_further_restores(cluster, top):
    top.shell("mkdir ann; touch ann/first ann/second ann/third")
    ann = top.identity("ann", "ann")
    cluster.dfs("snapshot", "create", top(), "before")
    top.shell("rm -r ann")

    for name in ("first", "second"):
        cluster.dfs("trash", "restore", top(f"ann/{name}"))
    cluster.dfs("snapshot", "restore", top(), "before")
    assert listing(cluster, ann) == ["first", "second", "third"]


@pytest.mark.parametrize("rule", [[], ["--user", "1000:1000"]])
def test_the_user_of_a_restored_home_has_its_earlier_versions_and_trash(cluster, top, rule):
    top.shell("mkdir -m 700 ann bob; touch ann/notes ann/wanted ann/junk bob/other; chown -R 1000:1000 *")
    cluster.dfs("set", "--versions", 5, top("ann"))
    top.shell("echo first >ann/notes; echo second >ann/notes; rm ann/wanted ann/junk bob/other")
    ann = top.identity("ann", "ann", *rule)
    versions = cluster.json(*ann, "versions", "ls", "/notes")
    assert len(versions) > 1

    for _ in range(2):
        cluster.dfs("rm", "-r", top("ann"))
        cluster.dfs("trash", "restore", top("ann"))

    assert len(cluster.json(*ann, "versions", "ls", "/notes")) == len(versions)
    assert {entry["path"] for entry in cluster.json(*ann, "trash", "ls")} == {"/wanted", "/junk"}

    first = next(version["number"] for version in versions if version["size"] == len("first\n"))
    cluster.dfs(*ann, "versions", "restore", "/notes", first)
    assert (top.local / "ann/notes").read_text() == "first\n"
    cluster.dfs(*ann, "trash", "restore", "/wanted")
    assert listing(cluster, ann) == ["notes", "wanted"]

    cluster.dfs(*ann, "trash", "empty")
    assert cluster.json("trash", "ls", top("ann")) == []


def test_a_file_that_has_moved_out_of_a_tenants_reach_returns_private(cluster, top):
    top.shell("mkdir tenant; mkdir -m 700 private; touch tenant/file")
    tenant = top.identity("tenant", "tenant")
    cluster.dfs(*tenant, "snapshot", "create", "/", "before")
    top.shell("mv tenant/file private")

    cluster.dfs(*tenant, "snapshot", "restore", "/", "before")
    assert (top.local / "tenant/file").stat().st_mode & 0o777 == 0o600


def test_a_renamed_home_is_listed_and_kept_while_another_directory_has_its_name(cluster, top):
    top.shell("mkdir bob; touch bob/notes")
    bob = top.identity("bob", "bob")
    cluster.dfs("snapshot", "create", top(), "before")
    top.shell("mv bob old; touch old/new")
    cluster.dfs("snapshot", "restore", top(), "before", "bob")
    assert top("old") in cluster.as_admin("access", "ls").split()

    cluster.refused(1, "another directory has its former name", "snapshot", "restore", top(), "before")
    assert listing(cluster, bob) == ["new", "notes"]

    top.shell("rm -r bob")
    cluster.dfs("snapshot", "restore", top(), "before")
    assert (os.listdir(top.local), listing(cluster, bob)) == (["bob"], ["notes"])


def test_a_tenants_schedule_stays_its_own_in_a_restored_home(cluster, top):
    top.shell("mkdir -p tenant/inner")
    tenant = top.identity("tenant", "tenant")
    cluster.dfs("snapshot", "create", top(), "before")
    cluster.dfs(*tenant, "snapshot", "schedule", "/inner", "--weekly", 4)

    def is_removed():
        for snapshot in (top.local / "tenant/inner/.snapshots").glob("*"):
            cluster.dfs("snapshot", "rm", top("tenant/inner"), snapshot.name)
        return cluster.succeeds("rm", "-r", top("tenant"))

    cluster.wait_for("it is removed before the schedule's next snapshot", is_removed)
    cluster.dfs("snapshot", "restore", top(), "before")
    cluster.dfs(*tenant, "snapshot", "schedule", "/inner", "--weekly", 2)


def test_an_allowance_that_a_tenant_restores_does_not_replace_its_own(cluster, top):
    top.shell("mkdir -p tenant/inner")
    for path in ("tenant", "tenant/inner"):
        cluster.dfs("quota", "set", top(path), "--bytes", "1GiB")
    tenant = top.identity("tenant", "tenant")
    cluster.dfs(*tenant, "snapshot", "create", "/", "before")
    top.shell("rmdir tenant/inner")

    cluster.dfs(*tenant, "snapshot", "restore", "/", "before")
    top.shell("touch tenant/inner/file; rm tenant/inner/file")
    [inner] = cluster.json("quota", "ls", top("tenant/inner"))
    assert (inner["quota_bytes"], inner["history_rows"]) == (1 << 30, 0)


def test_a_directory_is_refused_once_for_all_its_files(cluster, top):
    top.shell("mkdir ann; touch ann/1 ann/2 ann/3")
    top.identity("ann", "ann")
    top.shell("rm -r ann; mkdir ann; touch ann/other")

    before = cluster.metric("master-1", MOVES)
    assert "rename that first" in cluster.dfs("trash", "restore", top("ann"), check=False).stderr
    assert cluster.metric("master-1", MOVES) == before + 1


@pytest.mark.parametrize(
    ("quota", "reason"),
    [
        ("{}/shared --user 1000", "room for 1 MiB of 2 MiB"),
        ("{}/shared --group 1001", "too little room"),
        ("{}", "too little room"),
    ],
)
def test_a_refusal_has_only_the_figures_of_accounts_that_the_user_sees(cluster, top, quota, reason):
    top.shell("mkdir -m 777 shared")
    cluster.dfs("quota", "set", *quota.format(top()).split(), "--bytes", "1GiB", "--history", "1MiB")
    cluster.dfs("snapshot", "create", top("shared"), "empty")
    write_synced(top.local / "shared/file", bytes(2 * MIB))
    top.shell("chown 1000:1001 shared/file")

    user = top.identity("user", "shared", "--user", "1000:1000")
    cluster.refused(1, reason, *user, "snapshot", "restore", "/", "empty")
