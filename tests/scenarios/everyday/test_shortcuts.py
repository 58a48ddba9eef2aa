"""What a mount does without the leader has the result that the leader would give, and each wait has its cause."""

import ctypes
import os

import pytest

from harness.basics import run, wait_for

from .secure_cluster import SecureCluster

pytestmark = pytest.mark.needs("setfacl")


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    return SecureCluster(module_sandbox).up()


def waits(cluster, name, cause):
    return cluster.metric(name, f'dfs_mount_leader_waits_total{{cause="{cause}"}}')


def warm_up(cluster, name, directory):
    """A client acknowledges early only while it hears from the leader and the daemons."""
    operations = cluster.metric(name, "dfs_mount_async_operations_total")

    def is_asynchronous():
        with open(directory / f"warm-{os.urandom(4).hex()}", "w") as file:
            print("warm", file=file, flush=True)
            os.fsync(file.fileno())
        return cluster.metric(name, "dfs_mount_async_operations_total") > operations

    wait_for("an asynchronous operation", is_asynchronous)


def test_each_close_keeps_its_own_version(cluster):
    mount = cluster.mount("versions")
    (mount / "drafts").mkdir()
    cluster.dfs("set", "--versions", 50, "/drafts")
    warm_up(cluster, "versions", mount / "drafts")
    operations = cluster.metric("versions", "dfs_mount_async_operations_total")

    texts = [f"draft {number:02}" for number in range(20)]
    for text in texts:
        descriptor = os.open(mount / "drafts/plan", os.O_CREAT | os.O_WRONLY)
        os.write(descriptor, text.encode())
        os.close(descriptor)

    numbers = [version["number"] for version in cluster.json("versions", "ls", "/drafts/plan")]
    assert [cluster.dfs("versions", "cat", "/drafts/plan", number).stdout for number in numbers] == texts
    assert cluster.metric("versions", "dfs_mount_async_operations_total") - operations > len(texts) / 2


def test_a_change_of_an_acl_waits_and_says_why(cluster):
    mount = cluster.mount("acls")
    team = mount / "team"
    team.mkdir()
    run("setfacl", "-m", "d:u:1001:rwx", team)
    warm_up(cluster, "acls", team)
    (team / "inner").mkdir()
    (team / "file").touch()

    for change in (["-m", "u:1002:r", team / "file"], ["-x", "u:1001", team / "file"], ["-k", team / "inner"]):
        before = waits(cluster, "acls", "operation")
        run("setfacl", *change)
        assert waits(cluster, "acls", "operation") > before, change


def test_a_squashed_mount_continues_a_cached_listing_at_the_leader(cluster):
    other = cluster.mount("other")
    (other / "spool").mkdir()
    (other / "spool").chmod(0o777)
    cluster.dfs("sync", other)
    spool = cluster.mount_with_identity("squashed", "--root-squash") / "spool"
    names = {f"job-{number:04}-{'x' * 100}" for number in range(600)}
    for name in names:
        (spool / name).touch()

    def read(position):
        """One piece of the listing through a new descriptor, as the kernel's NFS server reads it."""
        buffer = ctypes.create_string_buffer(8192)
        descriptor = os.open(spool, os.O_RDONLY)
        os.lseek(descriptor, position, os.SEEK_SET)
        length = ctypes.CDLL(None).getdents64(descriptor, buffer, len(buffer))
        data = buffer.raw[:length]
        os.close(descriptor)
        while data:
            size = int.from_bytes(data[16:18], "little")
            yield int.from_bytes(data[8:16], "little"), data[19:size].split(b"\0")[0].decode()
            data = data[size:]

    os.listdir(spool)
    before = waits(cluster, "squashed", "not_cached")
    listed = list(read(0))
    assert waits(cluster, "squashed", "not_cached") == before

    while True:
        # It ends the lease, and with it the cached listing.
        os.utime(other / "spool")
        if not (piece := list(read(listed[-1][0]))):
            break
        listed += piece
    assert sorted(name for _, name in listed) == sorted({".", "..", *names})


def test_a_members_write_keeps_set_group_id_that_was_set_just_before(cluster):
    mount = cluster.mount("setgid")
    (mount / "home").mkdir()
    os.chown(mount / "home", 1000, 1000)
    warm_up(cluster, "setgid", mount / "home")
    script = "for n in $(seq 20); do echo a >$n; chmod 2664 $n; echo b >>$n; stat -c %a $n; done"
    assert as_user(script, mount / "home").stdout.split() == ["2664"] * 20


def as_user(script, directory, uid=1000, **options):
    return run("sh", "-ec", script, cwd=directory, user=uid, group=uid, extra_groups=[2000], **options)


def test_a_user_identity_is_refused_a_listing_below_a_closed_directory(cluster):
    admin = cluster.mount("admin-mount")
    (admin / "closed").mkdir()
    os.chown(admin / "closed", 1000, 1000)
    cluster.dfs("sync", admin)
    home = cluster.mount_with_identity("ann", "--user 1000:1000") / "closed"
    listing = as_user("mkdir -p outer/inner; cd outer/inner; touch file; chmod 600 ..; ls -a", home, check=False)
    assert listing.returncode != 0
    assert "Permission denied" in listing.stderr


@pytest.mark.parametrize(
    ("name", "prepare", "work"),
    [
        ("touch", "true", "touch *"),
        ("read", "cat *; chmod a+x *", "cat *"),
    ],
)
def test_work_on_a_teams_files_waits_for_few_of_them(cluster, name, prepare, work):
    files = 200
    team = cluster.mount(name) / name
    team.mkdir()
    os.chown(team, 0, 2000)
    team.chmod(0o2770)
    as_user(f"umask 002; for n in $(seq {files}); do echo $n >$n; done; sync .; {prepare}; sync .", team, uid=1001)

    before = waits(cluster, name, "permission") + waits(cluster, name, "open")
    as_user(work, team)
    assert waits(cluster, name, "permission") + waits(cluster, name, "open") - before < files / 3


def test_a_small_part_of_a_large_directory_takes_few_leases(cluster):
    writer, reader = (cluster.mount(name) / "large" for name in ("large-writer", "large-reader"))
    writer.mkdir()
    for number in range(3000):
        (writer / str(number)).touch()
    cluster.stop("large-writer")

    leases = cluster.metric(cluster.leader(), "dfs_cluster_leases")
    for number in range(150):
        (reader / str(number)).stat()
    assert 100 < cluster.metric(cluster.leader(), "dfs_cluster_leases") - leases < 300
