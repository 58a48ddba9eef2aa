"""What a copy may replace, and who may read the result."""

import os
import stat

import pytest

from harness.basics import UNPRIVILEGED, detach, run
from harness.local import LocalCluster

from .transfers import TIMES, give_to_user, mode_of, names_in, write

pytestmark = pytest.mark.needs("setfacl")

ACL = "system.posix_acl_access"
IN_PAYROLL = UNPRIVILEGED | {"extra_groups": [2000]}
both_engines = pytest.mark.parametrize("flags", [[], ["--update"]])


def access_of(path):
    found = path.stat()
    acl = os.getxattr(path, ACL) if ACL in os.listxattr(path) else None
    return found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode), acl


@both_engines
def test_a_replaced_file_keeps_its_group_and_its_acl(transfer, flags):
    names = ["group", "acl", "plain"]
    write(transfer.target, *names, data=b"old")
    write(transfer.source, *names)
    give_to_user(transfer.target)
    run("chmod", "640", *names, cwd=transfer.target)
    os.chown(transfer.target / "group", 1000, 2000)
    run("setfacl", "-m", "u:7:rw,g::-", transfer.target / "acl")
    run("setfacl", "-m", "d:u:8:rwx", transfer.target)
    before = [access_of(transfer.target / name) for name in names]

    transfer(*flags, sources=names, **IN_PAYROLL)

    assert [access_of(transfer.target / name) for name in names] == before
    assert [(transfer.target / name).read_text() for name in names] == names


@both_engines
def test_a_file_whose_group_cannot_be_kept_is_not_replaced(transfer, flags):
    write(transfer.target, "closed", "public", data=b"old")
    write(transfer.source, "closed", "public")
    run("chown", "-R", "1000:2000", transfer.target)
    (transfer.target / "closed").chmod(0o640)

    done = transfer.attempt(*flags, sources=["closed", "public"], **UNPRIVILEGED)

    assert (done.returncode, "group 2000" in done.stderr) == (1, True), done.stderr
    assert [(transfer.target / name).read_text() for name in names_in(transfer.target)] == ["old", "public"]


@both_engines
def test_a_preserved_mode_opens_a_file_to_no_other_group_or_acl_entry(transfer, flags):
    names = ["acl", "other-group", "same-group"]
    write(transfer.target, *names, data=b"old")
    write(transfer.source, *names, "new")
    run("setfacl", "-m", "u:7:rw", transfer.target / "acl")
    os.chown(transfer.target / "other-group", 0, 2000)
    os.chown(transfer.source / "new", 0, 2000)
    run("chmod", "600", *names, cwd=transfer.target)
    names.append("new")
    run("chmod", "760", *names, cwd=transfer.source)

    # With --update, the second run compares only the attributes.
    for _ in range(2):
        transfer("-p", *flags, sources=names)
        assert [mode_of(transfer.target / name) for name in names] == [0o700, 0o700, 0o760, 0o760]


@pytest.mark.parametrize("flags", ["-r", "-rp", "-r --update", "-rp --update", "cp"])
def test_a_copy_without_its_sources_acl_grants_no_more_than_that_acl(transfer, flags):
    acls = {
        "shared": ("u:7:r,g::-,o::-", 0o600),
        "masked": ("u:7:rw,g::rw,m::r,o::-", 0o640),
        "denied-user": ("u:7:-,g::r,o::r", 0o600),
        "denied-group": ("g:7:-,g::r,o::r", 0o640),
        "old": ("u:7:r,g::-,o::-", 0o600),
        "dir": ("u:7:rx,g::-,o::-", 0o700),
        ".": ("u:7:rx,g::-,o::-", 0o700),
    }
    source = (transfer.mounted if flags == "cp" else transfer.source) / "tree"
    copy = (transfer.mounted if flags == "cp" else transfer.target) / "copy"
    write(source, "shared", "masked", "denied-user", "denied-group", "old", "dir/file")
    for name, (acl, _) in acls.items():
        run("setfacl", "-m", acl, source / name)

    def copied_modes():
        if flags == "cp":
            transfer.cluster.dfs("cp", "-r", transfer.typed(f"{source}/."), transfer.typed(copy))
        else:
            transfer(*flags.split(), sources=["tree/."], target="copy")
        return {name: mode_of(copy / name) for name in acls}

    expected = {name: mode for name, (_, mode) in acls.items()}
    assert copied_modes() == expected

    # With --update, one file is replaced, and the others are compared.
    write(source, "old", data=b"changed")
    os.utime(source / "old")
    assert copied_modes() == expected
    assert (copy / "old").read_text() == "changed"


def test_a_policy_beyond_an_identitys_bounds_does_not_stop_its_put(sandbox):
    cluster = LocalCluster(sandbox)
    cluster.up("--chunkds", "1")
    write(cluster.top, "home/ann/replicas", "home/ann/versions")
    write(sandbox.work, "new")
    credential = sandbox.work / "ann.credential"
    cluster.dfs("access", "create", "ann", "--path", "/home/ann", "--out", credential)

    for policy, value in (("replicas", "2"), ("versions", "101")):
        (cluster.top / "home/ann" / policy).chmod(0o640)
        cluster.dfs("set", f"--{policy}", value, f"/home/ann/{policy}")
        cluster.dfs("--credential", credential, "put", sandbox.work / "new", f"/{policy}")

        replaced = cluster.top / "home/ann" / policy
        assert (replaced.read_text(), mode_of(replaced)) == ("new", 0o640)


def test_a_plain_copy_keeps_a_directory_private_and_a_symlinks_time(transfer):
    write(transfer.source, "dir/file")
    (transfer.source / "dir").chmod(0o700)
    (transfer.source / "dir/link").symlink_to("file")
    time = next(TIMES)
    os.utime(transfer.source / "dir/link", ns=(time, time), follow_symlinks=False)

    transfer("-r", sources=["dir"], target="plain")
    transfer("-rp", sources=["dir"], target="kept")

    assert (mode_of(transfer.target / "plain"), (transfer.target / "kept/link").lstat().st_mtime_ns) == (0o700, time)


def test_one_source_does_not_replace_another(transfer):
    write(transfer.source, "a/file", "b/file")
    assert transfer.attempt(sources=["a/file", "b/file"]).returncode == 1
    assert (transfer.target / "file").read_text() == "a/file"


def test_the_mode_binds_the_owner(cluster, top):
    write(top, "own/closed")
    (cluster.home / "out").mkdir()
    give_to_user(top / "own", cluster.home / "out")
    (top / "own/closed").chmod(0)

    for command in (
        ["cat", "/own/closed"],
        ["get", "/own/closed", cluster.home / "out"],
        ["get", "--update", "/own/closed", cluster.home / "out"],
        ["append", "/etc/passwd", "/own/closed"],
    ):
        cluster.refused(1, "Permission denied", "-q", *command, **UNPRIVILEGED)


def test_cp_archive_fails_without_the_owners(cluster, top):
    (top / "own").mkdir()
    give_to_user(top / "own")
    cluster.refused(1, "owners are not kept", "-q", "cp", "-a", "/source", "/own/all", **UNPRIVILEGED)
    cluster.dfs("cp", "-rp", "/source", "/own/some", **UNPRIVILEGED)


def test_mv_and_cp_do_not_destroy_their_sources(cluster, top):
    write(top, "a/file", "b/file", "n/n/file", "n/n/n/file")
    os.link(top / "a/file", top / "hard")

    cluster.refused(1, "same file", "-q", "mv", "/source/link", "/source/large")
    cluster.refused(1, "same file", "-q", "mv", "/hard", "/a/file")
    cluster.refused(1, "just made", "-q", "mv", "/a/file", "/b/file", "/source")
    cluster.refused(1, "overwrite its source", "-q", "cp", "-r", "/n/n", "/")

    assert [(top / name).read_text() for name in ("source/file", "b/file", "n/n/file")] == [
        "a/file",
        "b/file",
        "n/n/file",
    ]


def test_an_overlap_is_found_by_any_path(cluster, top):
    write(top, "releases/5/new/file", "releases/5/x/keep/file", "other/x/file")
    (top / "current").symlink_to("releases/5")
    (top / "alias").symlink_to("releases/5/new/file")
    part = cluster.mount("part", options="subdir=/releases/5/new")
    outer = cluster.home / "outer"
    (outer / "bound").mkdir(parents=True)
    run("mount", "--bind", top / "releases/5/new", outer / "bound")
    (cluster.home / "link").symlink_to(part)
    before = names_in(top)

    for command in (
        f"put {top}/releases/5/new/ /current/",
        f"get /current/new/ {top}/releases/5/",
        f"put {part}/ /current",
        f"put {cluster.home}/link/ /current",
        f"put {outer}/ /current",
        f"get /current/new/ {outer}",
        f"get /current/ {part}/missing",
        f"put {top}/releases/5/x/keep {top}/other/x /current",
        f"put {top}/alias /current/new/file",
        f"get /alias {part}/file",
    ):
        cluster.refused(2, "overlaps", *command.split(), "--archive", "--delete")

    for command in (
        f"put -r {top}/releases /current",
        f"get -r /current {part}",
        f"put {part}/file /alias",
        f"get /alias {part}/file",
        f"append {part}/file /alias",
    ):
        cluster.refused(1, "overlap", "-q", *command.split())
    assert names_in(top) == before

    cluster.dfs("put", "-a", "--exclude=/bound", f"{outer}/", "/current")
    cluster.dfs("put", "-a", "--delete", f"{part}/", "/other")
    assert names_in(top / "other") == ["file"]
    detach(outer / "bound")


def test_an_overlap_is_found_across_the_roots_of_identities(sandbox):
    cluster = LocalCluster(sandbox)
    cluster.up("--chunkds", "1")
    write(cluster.top, "home/ann/file", "apart/file")
    credential = sandbox.work / "ann.credential"
    cluster.dfs("access", "create", "ann", "--path", "/home/ann", "--out", credential)
    confined = cluster.mount("ann", f"credential={credential}")
    mirror = ("--archive", "--delete")
    as_ann = ("--credential", credential)

    cluster.refused(2, "overlaps", "put", *mirror, f"{confined}/", "/home")
    cluster.refused(2, "overlaps", *as_ann, "get", *mirror, "/", cluster.top / "home")
    cluster.dfs("rm", "-rf", "apart", cwd=confined)
    assert (cluster.top / "apart/file").exists()

    cluster.dfs("put", *mirror, f"{confined}/", "/apart")
    cluster.dfs(*as_ann, "get", *mirror, "/", cluster.top / "apart")
    assert (cluster.top / "apart/file").read_text() == "home/ann/file"


@pytest.mark.parametrize("transfer", ["put"], indirect=True)
@pytest.mark.parametrize("flags", ["-a", "-a --update --delete", "-rp", "-rp --update"])
def test_a_bucket_keeps_its_owner_its_mode_and_its_acls(transfer, flags):
    write(transfer.source, "new/file", "versioned/file", "plain/file")
    write(transfer.target, "versioned/.dfs-upload-settings")
    for name in ("new", "versioned", "plain"):
        (transfer.target / name).mkdir(exist_ok=True)
        (transfer.target / name).chmod(0o700)
    give_to_user(transfer.target)
    run("setfacl", "-m", "d:u::rwx,d:g::x,d:o::x", transfer.target / "new")
    run("setfacl", "-m", "u:7:rx", transfer.target / "versioned")

    def permissions():
        return run("getfacl", "-n", "new", "versioned", cwd=transfer.target).stdout

    before = permissions()
    transfer(*flags.split(), sources=["new/."], target="new")
    transfer(*flags.split(), sources=["versioned", "plain"])

    assert permissions() == before
    assert (transfer.target / "new/file").read_text() == "new/file"
    transfer(*flags.split(), sources=["plain/."], target="new/below")
    for name in ("plain", "new/below"):
        assert mode_of(transfer.target / name) == mode_of(transfer.source / "plain")


@pytest.mark.parametrize("transfer", ["put"], indirect=True)
def test_the_directories_in_a_bucket_follow_their_source_at_every_depth(transfer):
    write(transfer.source, "bucket/a/b/file")
    (transfer.target / "bucket").mkdir(parents=True)
    run("setfacl", "-m", "d:u::rwx,d:g::x,d:o::x", transfer.target / "bucket")
    (transfer.target / "bucket/a/b").mkdir(parents=True)

    transfer("-a")
    assert mode_of(transfer.target / "bucket/a/b") == mode_of(transfer.source / "bucket/a/b")


@pytest.mark.parametrize("transfer", ["put"], indirect=True)
def test_the_copy_of_an_archived_bucket_follows_its_source(transfer):
    write(transfer.source, "private/file", "versioned/.dfs-upload-settings")
    run("setfacl", "-m", "d:u::rwx,d:g::x,d:o::x", transfer.source / "private")
    transfer("-a")

    run("chmod", "750", "private", "versioned", cwd=transfer.source)
    transfer("-a", "--update")
    transfer.assert_equal()


@both_engines
def test_a_file_that_the_user_may_not_write_is_not_replaced(transfer, flags):
    names = ["foreign", "own"]
    write(transfer.target, *names, data=b"old")
    write(transfer.source, *names)
    give_to_user(transfer.target)
    os.chown(transfer.target / "foreign", 1001, 1001)
    (transfer.target / "foreign").chmod(0o600)
    (transfer.target / "own").chmod(0o444)

    done = transfer.attempt(*flags, sources=names, **UNPRIVILEGED)

    assert (done.returncode, "foreign: Permission denied" in done.stderr) == (1, True), done.stderr
    assert [(transfer.target / name).read_text() for name in names] == ["old", "own" if flags else "old"]

    transfer(*flags, sources=names)
    assert [(transfer.target / name).read_text() for name in names] == names


def test_a_dot_at_the_end_copies_the_contents(transfer):
    write(transfer.source, "dir/file")
    assert transfer.preview("-r", sources=["dir/."]) == [("copy", "file")]
    transfer("-r", sources=["dir/."])
    assert names_in(transfer.target) == ["file"]


def test_a_newer_file_with_the_same_data_is_no_conflict(transfer):
    data = os.urandom(9 << 20)
    write(transfer.source, "same", "other", data=data + b"a")
    write(transfer.target, "same", data=data + b"a")
    write(transfer.target, "other", data=data + b"b")
    number = (transfer.target / "same").stat().st_ino

    done = transfer.attempt("-a", "--update")

    assert (done.returncode, done.stderr.count("\n"), "other: is newer" in done.stderr) == (1, 1, True), done.stderr
    assert (transfer.target / "other").read_bytes() == data + b"b"
    kept = (transfer.target / "same").stat()
    assert (kept.st_ino, kept.st_mtime_ns) == (number, (transfer.source / "same").stat().st_mtime_ns)


@pytest.mark.parametrize("owner", ["/source", "/source/sub"])
def test_rm_names_the_snapshots_that_keep_a_directory(cluster, dfs, owner):
    dfs("snapshot", "create", owner, "monday")
    line = f"{owner}: the directory has snapshots (monday): `dfs snapshot rm`"
    cluster.refused(1, line, "-q", "rm", "-r", "/source")
