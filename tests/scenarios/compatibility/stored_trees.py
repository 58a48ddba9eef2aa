"""What level 8 records of a fixture's trees: the trash's losses, kept settings, quota counters and moves."""

import errno
import os
import struct

from harness.basics import run
from harness.calls import sync, write_synced

from .stored_identities import create, using

# With its own links, a file has more rows than a command walks (`WALK_MAX`).
MANY_LINKS = 2100
RECORD = 4096
# The access ACL that equals mode 0640.
PLAIN_ACL = struct.pack("<I" + "HHi" * 3, 2, 0x01, 6, -1, 0x04, 4, -1, 0x20, 0, -1)
MOVED = "adoption/versioned/tree"


def write_survey(cluster, top):
    """A first quota on a directory whose guests only a survey can count. Its steps are in the log."""
    for name in ("first", "host"):
        (top / "survey" / name).mkdir(parents=True)
    cluster.dfs("quota", "set", "/survey", "--bytes", "1TiB")
    write_synced(top / "survey/first/file", b"guest")
    for number in range(MANY_LINKS):
        os.link(top / "survey/first/file", top / f"survey/host/{number}")
    sync(top)

    def steps():
        return sum(job["progress"].get("counting_steps", 0) for job in cluster.json("jobs"))

    before = steps()
    cluster.dfs("quota", "set", "/survey/host", "--bytes", "1TiB")
    cluster.wait_for("the survey runs", lambda: steps() >= before + 2)
    for number in range(1, MANY_LINKS):
        os.unlink(top / f"survey/host/{number}")
    sync(top)


def write_losses(cluster):
    """A removed tree, of which a removed and a replaced file have expired."""
    cluster.dfs("mkdir", "-p", "/losses/tree/short")
    cluster.dfs("set", "--trash", "10y", "/losses")
    cluster.dfs("set", "--trash", "1s", "/losses/tree/short")
    for name in ("kept", "short/old", "short/new"):
        cluster.dfs("put", "-", f"/losses/tree/{name}", input=name)

    cluster.dfs("mv", "/losses/tree/short/new", "/losses/tree/short/old")
    cluster.dfs("rm", "-r", "/losses/tree")
    cluster.wait_for("the files expire", lambda: "short/old" not in cluster.dfs("trash", "ls", "/losses").stdout)


def write_kept_settings(cluster):
    """A snapshot of two removed directories, each with a user's quota and an identity. One is restored."""
    for name in ("restored", "removed"):
        cluster.dfs("mkdir", "-p", f"/kept/{name}")
        cluster.dfs("put", "-", f"/kept/{name}/file", input=name)
        cluster.dfs("quota", "set", f"/kept/{name}", "--user", "5", "--files", "55")
        create(cluster, f"kept-{name}", "--path", f"/kept/{name}")

    cluster.dfs("snapshot", "create", "/kept", "both")
    cluster.dfs("rm", "-r", "/kept/restored", "/kept/removed")
    cluster.dfs("snapshot", "restore", "/kept", "both", "restored")


def write_filled_root(cluster):
    """A restore fills an identity's directory before it removes the moved one, wherever it begins."""
    cluster.dfs("mkdir", "-p", "/filled/a/home", "/filled/b/home")
    for name in "ab":
        cluster.dfs("put", "-", f"/filled/{name}/home/file", input=name)
        create(cluster, f"filled-{name}", "--path", f"/filled/{name}/home")

    cluster.dfs("snapshot", "create", "/filled", "before")
    for name, other in ("ab", "ba"):
        cluster.dfs("mv", f"/filled/{name}/home", f"/filled/{other}/moved")
    cluster.dfs("snapshot", "restore", "/filled", "before", "--force")


def write_attributes(cluster, top):
    """An inode with many xattrs, and a new file that drops its inherited ACL as `cp -p` does."""
    directory = top / "inherited"
    directory.mkdir()
    for number in range(10):
        os.setxattr(directory, f"user.{number}", b"")
    run("setfacl", "-d", "-m", "u:1234:rwx", directory)

    # Only an asynchronous change becomes a `setattr`.
    def has_dropped():
        parent = directory / str(len(os.listdir(directory)))
        parent.mkdir()
        for name in "abc":
            with open(parent / name, "wb") as file:
                os.setxattr(file.fileno(), "system.posix_acl_access", PLAIN_ACL)
        sync(top)
        return " setattr " in cluster.dfs("audit", "--raw", "--path", "/inherited").stdout

    cluster.wait_for("a change of mode removes an ACL", has_dropped)


def write_in_turns(cluster, files):
    """Two mounts write one file under range leases."""
    files.write("shared-writes", 0)
    writers = [os.open(top / "shared-writes", os.O_WRONLY) for top in (files.top, cluster.mount("second"))]
    for number in range(8):
        data = bytes([number + 1]) * RECORD
        os.pwrite(writers[number % 2], data, number * RECORD)
        files.contents["shared-writes"] += data

    for writer in writers:
        os.close(writer)
    cluster.stop("second")


def write_refusals(cluster, top, end_session):
    """Ended sessions whose last response is the refusal of a quota, beside an orphan that stays open."""
    (top / "refusals/few").mkdir(parents=True)
    cluster.dfs("quota", "set", "/refusals/few", "--files", "1")
    cluster.dfs("quota", "set", "/refusals", "--each-user", "--bytes", "10000")
    (top / "refusals/few/only").touch()
    (top / "refusals/large").touch()
    orphan = os.open(top / "refusals", os.O_TMPFILE | os.O_RDWR)
    os.write(orphan, b"open")
    os.fsync(orphan)
    sync(top)

    def create_second(place):
        (place / "refusals/few/second").mkdir()

    def allocate(place):
        os.posix_fallocate(os.open(place / "refusals/large", os.O_WRONLY), 0, 20_000)

    for attempt in (create_second, allocate):
        try:
            attempt(cluster.mount("refused"))
        except OSError as error:
            assert error.errno == errno.EDQUOT, error
        else:
            raise AssertionError("a quota is exceeded")
        end_session(cluster, "refused")


def prepare_adoption(cluster, top):
    (top / MOVED).mkdir(parents=True)
    write_synced(top / MOVED / "file", b"adopted")
    os.link(top / MOVED / "file", top / "adoption-link")


def hold_adoption(cluster, tree):
    """Leaves a move unfinished: a killed mount has a lease on the tree's file, through its other name.

    The tree ends where it was, because the automatic backup has it there.
    """
    cluster.dfs("mv", f"/{MOVED}", "/adoption/away")
    cluster.dfs("set", "--versions", "4", "/adoption/versioned")
    os.fstat(os.open(cluster.mount("holder") / "adoption-link", os.O_WRONLY))
    cluster.kill("holder")

    cluster.spawn("mover", [f"{cluster.programs}/dfs", "mv", "/adoption/away", f"/{MOVED}"])
    cluster.wait_for("the tree has moved", lambda: cluster.succeeds("stat", f"/{MOVED}"))
    cluster.kill("mover")
    for path in ("adoption", "adoption/versioned", MOVED):
        for key in ("atime", "mtime", "ctime"):
            del tree[f"./{path}"][key]


def limits(cluster, path):
    return [(quota["uid"], quota["quota_files"]) for quota in cluster.json("quota", "ls", path)]


def verify(cluster):
    [host] = cluster.json("quota", "ls", "/survey/host")
    assert (host["counted_bytes"], host["counted_files"]) == (5, 1), host

    assert len(cluster.json(*using(cluster, "remover"), "trash", "ls", "/tree")) == 321
    assert limits(cluster, "/kept") == [(5, 55)]
    for name in ("kept-restored", "filled-a", "filled-b"):
        cluster.dfs(*using(cluster, name), "stat", "/file")
    cluster.wait_for("the move ends", lambda: cluster.json("stat", f"/{MOVED}/file")[0]["versions"] == 4)


def restore(cluster):
    """Changes the tree."""
    incomplete = cluster.dfs("trash", "restore", "/losses/tree", check=False)
    assert incomplete.returncode == 1 and "it is incomplete" in incomplete.stderr, incomplete

    cluster.dfs("snapshot", "restore", "/kept", "both", "removed")
    assert limits(cluster, "/kept/removed") == [(5, 55)]
    cluster.dfs(*using(cluster, "kept-removed"), "stat", "/file")
