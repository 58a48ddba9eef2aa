"""An ordinary user in an overlayfs whose upper directory is on a mount, as in a container."""

import itertools
import os
import stat
import subprocess
import sys

import pytest

from harness.basics import run, wait_for
from harness.local import LocalCluster

USER = 1234
OTHER = 1235
NUMBERS = itertools.count()
AS_USER = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups"]

LINK_TMPFILE = """
import os
file = os.open(".", os.O_TMPFILE | os.O_WRONLY, 0o644)
os.link(f"/proc/self/fd/{file}", "name", dst_dir_fd=os.open(".", os.O_RDONLY), follow_symlinks=True)
"""
# Waits for its id maps, and runs a script as the root of its namespace.
ENTER_NAMESPACES = """
import ctypes, os, sys
CLONE_NEWUSER, CLONE_NEWNS = 0x10000000, 0x20000
assert ctypes.CDLL(None).unshare(CLONE_NEWUSER | CLONE_NEWNS) == 0
print(flush=True)
input()
os.setgid(0)
os.setuid(0)
os.execv("/bin/sh", ["sh", "-ec", sys.argv[1]])
"""
# Each makes `name`, which the lower layer has had.
RECREATIONS = {
    "file": ("echo new >name", stat.S_ISREG),
    "directory": ("mkdir name", stat.S_ISDIR),
    "read-only directory": ("mkdir -m 555 name", stat.S_ISDIR),
    "symlink": ("ln -s elsewhere name", stat.S_ISLNK),
    "fifo": ("mkfifo name", stat.S_ISFIFO),
    "link to a file that is copied up": ("ln own name", stat.S_ISREG),
    "renamed file that is copied up": ("mv own name", stat.S_ISREG),
    "renamed directory": ("mkdir new; mv -T new name", stat.S_ISDIR),
    "tmpfile": ('/usr/bin/python3 -c "$LINK_TMPFILE"', stat.S_ISREG),
}
# The owner and the mode of the directory that has the name.
PARENTS = {"own": (USER, 0o755), "sticky": (0, 0o1777), "setgid": (OTHER, 0o2777)}


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    cluster = LocalCluster(module_sandbox).up()
    cluster.top.chmod(0o755)
    yield cluster
    cluster.fsck()


@pytest.fixture
def top(cluster):
    top = cluster.top / f"layers{next(NUMBERS)}"
    for name in ("lower", "upper", "work", "merged"):
        (top / name).mkdir(parents=True)
    yield top
    run("umount", top / "merged", check=False)


def mount_overlay(top, *options):
    layers = [f"{name}dir={top / name}" for name in ("lower", "upper", "work")]
    run("mount", "-t", "overlay", "-o", ",".join([*layers, *options]), "overlay", top / "merged")


def as_user(directory, script, check=True):
    environment = {"PATH": os.defpath, "LINK_TMPFILE": LINK_TMPFILE}
    return run(*AS_USER, "sh", "-ec", script, cwd=directory, env=environment, check=check)


def fill(directory, owner=USER, mode=0o755):
    (directory / "name").mkdir(parents=True)
    for name in ("name/old", "own"):
        (directory / name).write_text("old")
    for path in directory.rglob("*"):
        os.chown(path, USER, USER)
    os.chown(directory, owner, owner)
    directory.chmod(mode)


@pytest.mark.parametrize("options", [[], ["userxattr"]], ids=["trusted", "userxattr"])
def test_a_user_recreates_every_kind_of_name(top, options):
    cases = [f"{parent}/{kind}" for parent in PARENTS for kind in RECREATIONS]
    for case in cases:
        fill(top / "lower" / case, *PARENTS[case.split("/")[0]])

    mount_overlay(top, *options)
    for case in cases:
        as_user(top / "merged" / case, "rm -r name; " + RECREATIONS[case.split("/")[1]][0])

    # overlayfs keeps one whiteout there, to which it links the others.
    assert len(os.listdir(top / "work/work")) <= 1

    run("umount", top / "merged")
    mount_overlay(top, *options)
    for case in cases:
        made = top / "merged" / case / "name"
        assert RECREATIONS[case.split("/")[1]][1](made.lstat().st_mode) and made.lstat().st_uid == USER, case
        assert not (made / "old").exists(), case
    assert (top / "merged/setgid/file/name").stat().st_gid == OTHER


def test_a_takeover_keeps_it_working(cluster, top):
    fill(top / "lower/home")
    mount_overlay(top)
    wait_for("a takeover", lambda: run("dfs-mount", "--takeover", cluster.top, check=False).returncode == 0)

    as_user(top / "merged/home", "rm -r name own; mkdir name; echo new >own")


def test_a_user_gains_nothing(top):
    fill(top / "lower/home")
    fill(top / "lower/roots", owner=0)
    fill(top / "lower/shared", owner=0, mode=0o1777)
    os.chown(top / "lower/shared/own", OTHER, OTHER)
    mount_overlay(top)
    (top / "merged/roots/own").unlink()
    as_user(top / "merged/home", "rm -r name; mkdir name")

    attempts = [
        "echo new >merged/roots/own",
        "mkdir merged/roots/own",
        "mv merged/home/own merged/shared/own",
        "ls work/work",
        "mkdir work/work/#1",
        "echo new >work/work/#1",
        "mv upper/home/name work/work/#1",
        "/usr/bin/python3 -c \"import os; os.setxattr('upper/home', 'trusted.overlay.opaque', b'y')\"",
    ]
    for attempt in attempts:
        errors = as_user(top, attempt, check=False).stderr
        assert "Permission denied" in errors or "not permitted" in errors, attempt


def test_a_directory_that_was_ever_open_is_not_taken_for_a_work_directory(top):
    """Its user could pass the kernel's check by outdated attributes. Here overlayfs passes it."""
    fill(top / "lower/home")
    mount_overlay(top)
    for mode in (0o777, 0):
        (top / "work/work").chmod(mode)

    assert "Permission denied" in as_user(top / "merged/home", "rm own; echo new >own", check=False).stderr


def test_a_user_of_a_rootless_container_recreates_names(top):
    base = 100_000
    fill(top / "lower/home")
    for path in [top, *top.rglob("*")]:
        os.chown(path, base + path.stat().st_uid, base + path.stat().st_gid)

    script = f"""
        mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work,userxattr overlay merged
        cd merged/home
        {" ".join(AS_USER)} sh -ec 'rm -r name own; mkdir -m 555 name; echo new >own'
    """
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", ENTER_NAMESPACES, script], cwd=top, **pipes) as container:
        container.stdout.readline()
        for name in ("uid_map", "gid_map"):
            with open(f"/proc/{container.pid}/{name}", "w") as file:
                file.write(f"0 {base} 65536")
        container.communicate(b"\n", timeout=60)

    assert container.returncode == 0
    assert [(top / "upper/home" / name).stat().st_uid for name in ("name", "own")] == [base + USER] * 2
