"""Versions under real programs, across restores, and for confined identities."""

import os

import pytest

from harness.basics import run, wait_for
from harness.local import LocalCluster

pytestmark = pytest.mark.needs("vim", "git", "rsync", "setfacl")

# Each gives `f` the content of $SOURCE.
SAVES = {
    "shell": "cat $SOURCE >f",
    "vim": 'vim -Nes -u NONE -i NONE "+set backupskip= backupcopy=no" "+s/.*/$(cat $SOURCE)/" +wq f',
    "kept-backup": "mv f f~; cp $SOURCE f",
    "install": "install $SOURCE f",
    "git": "export GIT_DIR=$SOURCE.git GIT_WORK_TREE=.; git init -q;"
    " git update-index --add --cacheinfo 100644,$(git hash-object -w $SOURCE),f; git checkout-index -f f",
    "office": "cp $SOURCE WRD1.tmp; mv f WRL1.tmp; mv WRD1.tmp f; rm WRL1.tmp",
    "rsync": "rsync -aI $SOURCE f",
}


class VersionedCluster(LocalCluster):
    def contents(self, path, *identity):
        numbers = [version["number"] for version in self.json(*identity, "versions", "ls", path)]
        return [self.dfs(*identity, "versions", "cat", path, number).stdout.strip() for number in numbers]

    def write(self, path, *texts):
        file = self.top / path
        file.parent.mkdir(parents=True, exist_ok=True)
        for text in texts:
            file.write_text(text)
        return file


@pytest.fixture
def cluster(sandbox):
    cluster = VersionedCluster(sandbox).up()
    yield cluster
    cluster.dfs("fsck")


def test_a_moved_folder_has_the_versions_and_replicas_of_its_new_place_at_once(cluster):
    (cluster.top / "scratch").mkdir()
    cluster.dfs("set", "--replicas", 1, "/scratch")
    (cluster.top / "documents").mkdir()
    cluster.dfs("set", "--versions", 10, "/documents")
    names = [f"project/part-{number % 7}/file-{number}" for number in range(600)]
    for name in names:
        cluster.write(f"scratch/{name}", "first")

    other = cluster.mount("other")
    assert os.getxattr(other / "scratch" / names[0], "user.dfs.replication") == b"1"
    (cluster.top / "scratch/project").rename(cluster.top / "documents/project")
    for top, name in [(cluster.top, names[-1]), (other, names[0])]:
        (top / "documents" / name).write_text("ruined")
        assert cluster.contents(f"/documents/{name}") == ["first", "ruined"]

    def replica_counts():
        return {len(row["replicas"]) for row in cluster.slices(f"/documents/{names[1]}")}

    wait_for("the data has three replicas", lambda: replica_counts() == {3})


def test_each_save_adds_one_version(cluster):
    source = cluster.work / "source"
    for trash, versioned in (("1h", ""), ("off", "/f")):
        cluster.dfs("set", "--trash", trash, "/")
        for name, script in SAVES.items():
            directory = f"{trash}-{name}"
            file = cluster.write(f"{directory}/f", "0\n")
            cluster.dfs("set", "--versions", 9, f"/{directory}{versioned}")
            for text in "12":
                source.write_text(f"{text}\n")
                run("sh", "-ec", script, cwd=file.parent, env=os.environ | {"SOURCE": str(source)})

            assert cluster.contents(f"/{directory}/f") == ["0", "1", "2"], directory

    # rsync sets the time after the close, and its newest version must still count as the current content.
    assert cluster.dfs("versions", "cat", "/off-rsync/f").stdout == "1\n"


def test_files_that_are_removed_together_pass_their_own_settings_on(cluster):
    files = [cluster.write(f"{name}/f", "old") for name in "ab"]
    cluster.dfs("set", "--versions", 9, "/a/f", "/b/f")
    run("rm", *files)
    for file in files:
        file.write_text("new")
    assert cluster.contents("/a/f") == cluster.contents("/b/f") == ["old", "new"]


def test_truncations_and_restores_lose_no_version(cluster):
    cluster.dfs("set", "--versions", 9, "/")
    file = cluster.write("d/f", "first")
    os.truncate(file, 3)
    run("sh", "-c", ": >f", cwd=file.parent)
    wait_for("the last close keeps a version", lambda: cluster.contents("/d/f") == ["first", "fir", ""])

    with open(file, "ab", buffering=0) as log:
        log.write(b"unclosed")
        log.truncate(0)
        log.write(b"last")
    kept = ["first", "fir", "", "unclosed", "last"]
    assert cluster.contents("/d/f") == kept

    run("rm", "-r", file.parent)
    run("sync", cluster.top)
    cluster.dfs("trash", "restore", "/d")
    assert cluster.contents("/d/f") == kept

    cluster.dfs("snapshot", "create", "/", "s")
    file.write_text("later")
    run("rm", "-r", file.parent)
    cluster.dfs("snapshot", "restore", "/", "s", "d", "--to", "/look")
    cluster.dfs("snapshot", "restore", "/", "s")
    assert cluster.contents("/d/f") == [*kept, "later", "last"]


def test_drafts_stay_outside_the_scope_that_a_file_enters(cluster):
    cluster.dfs("set", "--versions", 9, "/")
    (cluster.top / "drafts").mkdir(0o700)
    (cluster.top / "web").mkdir()
    pages = ("moved", "linked", "site/page")
    for page in pages:
        cluster.write(f"drafts/{page}", "internal", "published")
    run("sh", "-ec", "mv drafts/moved drafts/site web; ln drafts/linked web", cwd=cluster.top)

    cluster.dfs("access", "create", "path", "--path", "/web", "--out", cluster.work / "path")
    cluster.dfs("access", "create", "user", "--user", "33:33", "--out", cluster.work / "user")
    for page in pages:
        cluster.write(f"web/{page}", "edited")
        assert cluster.contents(f"/web/{page}") == ["internal", "published", "edited"]
        for identity, path in (("path", f"/{page}"), ("user", f"/web/{page}")):
            assert cluster.contents(path, "--credential", cluster.work / identity) == ["published", "edited"]


def test_an_acl_still_admits_to_the_versions_of_a_restored_directory(cluster):
    cluster.dfs("set", "--versions", 9, "/")
    (cluster.top / "team").mkdir(0o700)
    run("setfacl", "-m", "u:33:rx", cluster.top / "team")
    cluster.write("team/f", "old", "new")
    cluster.dfs("rm", "-r", "/team")
    cluster.dfs("trash", "restore", "/team")

    cluster.dfs("access", "create", "user", "--user", "33:33", "--out", cluster.work / "user")
    assert cluster.contents("/team/f", "--credential", cluster.work / "user") == ["old", "new"]


def test_a_full_allowance_refuses_s3_objects_and_fails_no_close(cluster):
    def upload(text):
        """As the gateway does."""
        draft = cluster.write("q/object.tmp", "")
        os.setxattr(draft, "user.s3.v1", b"{}")
        draft.write_text(text)
        return cluster.dfs("mv", "/q/object.tmp", "/q/object", check=False)

    file = cluster.write("q/f", "kept")
    cluster.dfs("set", "--versions", 99, "--trash", "off", "/q")
    cluster.dfs("quota", "set", "/q", "--bytes", "1GiB", "--history", "1KiB")
    assert [upload(text).returncode for text in ("1" * 5000, "2")] == [0, 0]
    wait_for("the allowance is full", lambda: "allowance" in upload("2").stderr)
    assert cluster.contents("/q/object")[0] == "1" * 5000

    (cluster.mount("second") / "q/f").write_text("not kept")
    assert file.read_text() == "not kept"
    # The leader can delete the older version at any time, as it exceeds the allowance.
    assert [version["size"] for version in cluster.json("versions", "ls", "/q/f")] in ([len("kept")], [])
    wait_for("the mount reports it", lambda: "a version of a file was not kept" in cluster.log("second"))
