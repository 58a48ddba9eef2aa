"""What counts in a quota, and for whom."""

import errno
import os
import shutil

import pytest

from harness.basics import MIB, PROGRAMS, UNPRIVILEGED, run
from harness.calls import create, write_synced
from harness.local import frozen
from harness.loopback import Cluster


def start(sandbox, **settings):
    cluster = Cluster(sandbox, 1, 1, {"replicas": 1, **settings}, programs=sandbox.public_programs()).up()
    top = cluster.mount() / "top"
    top.mkdir()
    top.chmod(0o777)
    return cluster, top


def exceeds(call, *arguments):
    with pytest.raises(OSError) as caught:
        call(*arguments)
    assert caught.value.errno == errno.EDQUOT


def used(cluster):
    return [quota["counted_bytes"] for quota in cluster.json("quota", "ls")]


def test_files_without_a_name_count_until_they_are_closed(sandbox):
    cluster, top = start(sandbox)
    cluster.dfs("quota", "set", "/top", "--bytes", "100000")
    data = bytes(60_000)
    other = create(top / "other")

    def removed_with_its_parent():
        (top / "dir").mkdir()
        fd = create(top / "dir/file", data)
        shutil.rmtree(top / "dir")
        return fd

    def replaced_while_it_is_read():
        write_synced(top / "old", data)
        fd = os.open(top / "old", os.O_RDONLY)
        (top / "new").touch()
        os.rename(top / "new", top / "old")
        return fd

    for hold in (removed_with_its_parent, replaced_while_it_is_read, lambda: create(top, data, os.O_TMPFILE)):
        for grow in (lambda: os.pwrite(other, data, 0), lambda: os.posix_fallocate(other, 0, len(data))):
            fd = hold()
            exceeds(grow)
            assert used(cluster) == [len(data)]
            os.close(fd)
            grow()
            os.ftruncate(other, 0)

    for _ in range(20):
        write_synced(top / "full", bytes(100_000))
        (top / "full").unlink()

    (top / "other").unlink()
    for fd in (other, os.open(top, os.O_TMPFILE | os.O_WRONLY)):
        exceeds(os.write, fd, data * 2)
        os.close(fd)
    cluster.dfs("fsck")


def test_a_dormant_sessions_orphan_does_not_count(sandbox):
    cluster, top = start(sandbox, session_ttl_s=4)
    fd = create(top, bytes(1000), os.O_TMPFILE)
    # Each command that inherited the file would wait for the frozen mount to close it.
    cluster.spawn("holder", ["sh", "-c", f"exec sleep 600 </proc/{os.getpid()}/fd/{fd}"])
    holder = cluster.processes["holder"].pid
    cluster.wait_for("it is held", lambda: os.readlink(f"/proc/{holder}/fd/0").startswith(str(top)))
    os.close(fd)

    cluster.dfs("quota", "set", "/top", "--bytes", "1500")
    cluster.wait_for("it counts in the new quota", lambda: used(cluster) == [1000])

    with frozen(cluster.processes["mount"].pid):
        cluster.wait_for("it is released", lambda: used(cluster) == [0])
    cluster.wait_for("it counts again", lambda: used(cluster) == [1000])
    cluster.kill("holder")


@pytest.mark.parametrize("owner", [[], ["--user", "7"]])
def test_a_restore_needs_no_space_for_both_files(sandbox, owner):
    check_a_restore(sandbox, PROGRAMS, owner)


def check_a_restore(sandbox, programs, owner):
    cluster, top = start(sandbox)
    write_synced(top / "file", b"a" * 800)
    os.chown(top / "file", 7, 7)
    os.setxattr(top / "file", "user.a", bytes(300))
    cluster.dfs("snapshot", "create", "/top", "before")
    write_synced(top / "file", b"b" * 900)
    cluster.dfs("quota", "set", "/top", "--bytes", "1000", *owner)

    run(f"{programs}/dfs", "snapshot", "restore", "/top", "before", env=cluster.environment)
    assert (top / "file").read_bytes() == b"a" * 800


def test_a_restore_that_does_not_fit_keeps_the_present_file(sandbox):
    check_a_refused_restore(sandbox, PROGRAMS, "--group")


def check_a_refused_restore(sandbox, programs, account):
    cluster, top = start(sandbox)
    top.chmod(0o2777)
    write_synced(top / "file", b"a" * 800)
    os.chown(top / "file", 7, 7)
    cluster.dfs("snapshot", "create", "/top", "before")

    write_synced(top / "file", b"b" * 100)
    write_synced(top / "other", b"c" * 800)
    os.chown(top / "other", 7, 7)
    cluster.dfs("quota", "set", "/top", "--bytes", "1000", account, 7)

    restore = [f"{programs}/dfs", "snapshot", "restore", "/top", "before", "file"]
    assert "quota of 1000 bytes" in run(*restore, env=cluster.environment, check=False).stderr
    assert (top / "file").read_bytes() == b"b" * 100


def test_users_and_groups_in_files_from_before_their_quotas(sandbox):
    cluster, top = start(sandbox)
    for name, owner in (("mine", 1000), ("roots", 0)):
        write_synced(top / name, bytes(600_000))
        os.chown(top / name, owner, owner)
    os.setxattr(top / "mine", "user.a", bytes(10_239))

    cluster.dfs("quota", "set", "/top", "--user", "1000", "--bytes", "1MiB")
    cluster.dfs("quota", "set", "/top", "--group", "root", "--files", "1")
    assert used(cluster) == [610_000, 600_000]
    for kind, key in (("user", "uid"), ("group", "gid")):
        report = cluster.json("du", "--by", kind, "/")
        assert {(line[key], line["bytes"], line["directories"]) for line in report} == {
            (0, 600_000, 1),
            (1000, 600_000, 0),
        }

    assert run("df", "-B1", "--output=size", top, **UNPRIVILEGED).stdout.split()[1] == str(MIB)
    assert shutil.disk_usage(top).total > MIB
    for command in (["quota", "ls"], ["du", "--by", "user", "/top"]):
        assert [line.get("uid") for line in cluster.json(*command, **UNPRIVILEGED)] == [1000]
    cluster.refused(1, "only root", "quota", "rm", "/top", "--user", "1000", **UNPRIVILEGED)

    exceeds((top / "second").touch)
    exceeds(os.chown, top / "roots", 1000, 1000)
    fd = os.open(top / "mine", os.O_WRONLY)
    exceeds(os.pwrite, fd, bytes(500_000), MIB)
    os.pwrite(fd, bytes(400_001), MIB)
    exceeds(os.fchown, fd, -1, 0)
    os.fsync(fd)
    exceeds(os.setxattr, fd, "user.b", bytes(60_000))
    os.close(fd)

    cluster.dfs("quota", "rm", "/top", "--group", "0")
    (top / "second").touch()
    shutil.rmtree(top)
    assert used(cluster) == []
    cluster.dfs("trash", "restore", "/top")
    assert used(cluster) == [1_010_001]
    cluster.dfs("fsck")


def test_only_a_new_quota_gets_a_history_allowance_by_default(sandbox):
    cluster = Cluster(sandbox, 1, 1).up()

    def allowance(*options):
        return cluster.json("quota", "set", "/", *options).get("quota_history_bytes")

    assert allowance("--bytes", "1000") == 1000
    assert allowance("--history", "off") is None
    assert allowance("--bytes", "2000") is None
    assert allowance("--user", "7", "--bytes", "3000") == 3000
    assert allowance("--history", "4000") == allowance("--history-rows", "9") == 4000
    assert allowance("--history", "off") is None
    cluster.refused(2, "takes no", "quota", "set", "/", "--history", "off", "--history-rows", "9")


@pytest.mark.parametrize("owner", ["user", "group"])
def test_a_refusal_shows_the_name_of_the_quotas_owner(sandbox, owner):
    cluster, top = start(sandbox)
    write_synced(top.parent / "large", bytes(2000))
    cluster.dfs("quota", "set", "/top", f"--{owner}", 0, "--bytes", "1000")

    refusal = f"{owner} root's quota of 1000 bytes on /top has 1000 bytes left"
    cluster.refused(1, refusal, "put", "-", "/top/put", input=2000 * "x")
    cluster.refused(1, refusal, "mv", "/large", "/top/moved")
