"""dfs-mount as the helper of mount(8) and umount(8): -s, -N, SELinux options, nosymfollow and syslog."""

import contextlib
import errno
import os
import re
import select
import signal
import socket
import subprocess
import threading
import tomllib
from pathlib import Path

import pytest

from harness.basics import PROGRAMS, freeze, has_ended, poll, refused, run, wait_for
from harness.local import LocalCluster

LABEL = "system_u:object_r:fusefs_t:s0:c1,c2"
CONTEXT = f'context="{LABEL}"'
MOUNT_HELPER = "/sbin/mount.fuse.dfs"
UMOUNT_HELPER = "/sbin/umount.fuse.dfs"


class Syslog:
    """Collects the messages that arrive at a socket."""

    def __init__(self, listener):
        self.text = ""
        self.is_reading = True
        self.reader = threading.Thread(target=self._read, args=[listener], daemon=True)
        self.reader.start()

    def _read(self, listener):
        listener.settimeout(0.1)
        while self.is_reading:
            with contextlib.suppress(TimeoutError):
                self.text += listener.recv(65536).decode() + "\n"

    def stop_reading(self):
        self.is_reading = False
        self.reader.join()

    def wait_logged(self, pattern):
        match = poll(lambda: re.search(pattern, self.text, re.MULTILINE))
        assert match, f"syslog lacks {pattern}:\n{self.text}"
        return match


@pytest.fixture
def private_system(sandbox):
    """A mount namespace with its own /run and /dev, and with the helpers in /sbin."""
    sandbox.private_mounts()
    run("mount", "-n", "-t", "tmpfs", "tmpfs", "/run")

    devices = sandbox.work / "dev"
    devices.mkdir()
    run("mount", "-t", "tmpfs", "tmpfs", devices)
    run("cp", "-a", "null", "zero", "urandom", "fuse", "fd", devices, cwd="/dev")
    run("mount", "--move", devices, "/dev")

    helpers = sandbox.work / "sbin"
    helpers.mkdir()
    for helper in (MOUNT_HELPER, UMOUNT_HELPER):
        (helpers / Path(helper).name).symlink_to(PROGRAMS / "dfs-mount")
    run("mount", "-t", "overlay", "-o", f"lowerdir={helpers}:{Path('/sbin').resolve()}", "overlay", "/sbin")


@pytest.fixture(autouse=True)
def syslog(private_system):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind("/dev/log")
        syslog = Syslog(listener)
        yield syslog
        syslog.stop_reading()


@pytest.fixture
def container(private_system):
    """The pid of a process in a mount namespace that, like a container, lacks our /proc and /dev/fuse."""
    script = "mount -t tmpfs tmpfs /dev && mount -t tmpfs tmpfs /proc && touch /proc/ready && exec cat"
    with subprocess.Popen(["unshare", "--mount", "sh", "-c", script], stdin=subprocess.PIPE) as process:
        wait_for("the namespace is ready", Path(f"/proc/{process.pid}/root/proc/ready").exists)
        yield process.pid


@pytest.fixture
def cluster(sandbox, private_system):
    cluster = LocalCluster(sandbox).up("--chunkds", 1)
    (cluster.top / "file").write_text("data")
    (cluster.top / "link").symlink_to("file")

    # As at boot, no variable leads the helper to the cluster.
    for name in cluster.report["environment"]:
        del os.environ[name]
    return cluster


@pytest.fixture
def masters(cluster):
    """The mount option that names the master."""
    return "masters=" + tomllib.loads(cluster.config("master-1").read_text())["listen"]


@pytest.fixture
def target(sandbox):
    (sandbox.work / "target").mkdir()
    return sandbox.work / "target"


@pytest.fixture
def fstab(sandbox, masters, target):
    path = sandbox.work / "fstab"
    path.write_text(f"dfs {target} fuse.dfs _netdev,{masters},nosymfollow,colour=red,{CONTEXT} 0 0\n")
    return path


def follows_links(top):
    try:
        assert (top / "link").read_text() == "data"
    except OSError as error:
        assert error.errno == errno.ELOOP
        return False
    return True


def test_an_unknown_option_is_refused_or_with_s_logged(fstab, target, syslog):
    refused(2, "unknown option 'colour'", "mount", "-T", fstab, target)

    run("mount", "-s", "-T", fstab, target)
    assert (target / "file").read_text() == "data"
    syslog.wait_logged(rf"^<30>.* dfs-mount\[\d+\]: {target}: INFO mounted")
    syslog.wait_logged('^<28>.* WARN ignoring an unsupported mount option option="colour"$')


def test_nosymfollow_holds_until_a_remount_clears_it(fstab, target):
    run("mount", "-s", "-T", fstab, target)
    assert os.readlink(target / "link") == "file"
    assert not follows_links(target)

    for option, follows in (("symfollow", True), ("nosymfollow", False), ("noexec", False)):
        run("mount", "-o", f"remount,{option}", target)
        assert follows_links(target) == follows, option
    assert "_netdev" in run("findmnt", "--mtab", "-n", "-o", "OPTIONS", target).stdout


def test_a_timeout_after_hard_gets_a_warning(fstab, target):
    assert "makes this mount soft" in run("mount", "-s", "-T", fstab, "-o", "hard,timeout=30", target).stderr


def test_a_remount_repeats_the_options_of_fstab_and_refuses_other_values(fstab, masters, target):
    fstab.write_text(f"dfs {target} fuse.dfs _netdev,{masters},hard,recover,read_cache=64MiB 0 0\n")
    run("mount", "-T", fstab, target)
    assert run("mount", "-T", fstab, "-o", "remount,noexec", target).stderr == ""

    changes = "remount,ro,timeout=5,read_cache=1GiB,dirsync"
    refused(2, "cannot change read_cache, timeout, dirsync:", "mount", "-T", fstab, "-o", changes, target)
    assert not os.statvfs(target).f_flag & os.ST_RDONLY


@pytest.mark.parametrize(("options", "flags"), [("defaults", os.ST_NOSUID | os.ST_NODEV), ("allow_suid,allow_dev", 0)])
def test_fstab_mounts_nosuid_and_nodev_unless_it_allows_them(fstab, masters, target, options, flags):
    fstab.write_text(f"dfs {target} fuse.dfs _netdev,{masters},{options} 0 0\n")

    for more, expected in (("rw", flags), ("remount,ro", flags), ("remount,nosuid", flags | os.ST_NOSUID)):
        run("mount", "-T", fstab, "-o", more, target)
        assert os.statvfs(target).f_flag & (os.ST_NOSUID | os.ST_NODEV) == expected, more


def test_the_umount_of_systemd_returns_only_after_the_flush(sandbox, cluster, fstab, target, syslog):
    run("mount", "-s", "-T", fstab, target)
    pid = int(syslog.wait_logged(rf"dfs-mount\[(\d+)\]: {target}: INFO mounted")[1])
    process = os.pidfd_open(pid)
    sandbox.cleanup.callback(os.close, process)
    names = [str(number) for number in range(20)]
    for name in names:
        (target / name).write_text(name)

    # The pause delays the flush.
    master = cluster.pid("master-1")
    freeze(master)
    threading.Timer(0.3, os.kill, [master, signal.SIGCONT]).start()
    run("umount", target, "-c")
    exited, _, _ = select.select([process], [], [], 0)
    assert exited, "umount returned before dfs-mount had exited"

    assert [(cluster.top / name).read_text() for name in names] == names
    syslog.wait_logged(f"{target}: INFO ended")


def test_a_name_cannot_forge_a_log_line(sandbox, masters, syslog):
    target = sandbox.work / "odd%n%s\nforged"
    target.mkdir()
    other_contexts = f"fscontext={LABEL.rpartition(':')[0]},defcontext=a,rootcontext=a"
    run(MOUNT_HELPER, "dfs", target, "-o", f"{masters},{CONTEXT},{other_contexts}", "-f")
    run(MOUNT_HELPER, "dfs", target, "-o", f"{masters},{CONTEXT}")
    run("dfs-mount", "--unmount", target)

    syslog.wait_logged(r"odd%n%s\\nforged: WARN mounted without _netdev")
    syslog.wait_logged(r"INFO mounted place=.*odd%n%s\\nforged")
    syslog.wait_logged("forged: INFO ended")
    assert [line for line in syslog.text.splitlines() if not re.match(r"<\d+>", line)] == []


def test_a_wrong_namespace_or_a_relative_path_is_bad_input(container, masters, target):
    mount = ["dfs-mount", "-o", masters, target]
    refused(2, "not a mount namespace", *mount, "-N", f"/proc/{container}/ns/net")
    refused(2, "no such process or file", *mount, "-N", target / "missing")
    refused(2, "must be an absolute path", "dfs-mount", "--unmount", "-N", container, "target")


def test_mount_remount_and_unmount_in_another_namespace(container, masters, target):
    inside = Path(f"/proc/{container}/root{target}")
    run("mount", "-N", container, "-t", "fuse.dfs", "-o", masters, "dfs", target)
    assert (inside / "link").read_text() == "data"
    assert os.listdir(target) == []

    run(MOUNT_HELPER, "dfs", target, "-o", "remount,ro", "-N", f"/proc/{container}/ns/mnt")
    with pytest.raises(OSError, match="Read-only file system"):
        (inside / "new").touch()

    run(UMOUNT_HELPER, target, "-N", container)
    assert os.listdir(inside) == []


def test_a_stalled_syslog_blocks_neither_a_mount_nor_its_exit(container, cluster, masters, target, syslog):
    syslog.stop_reading()
    # Each of these is logged.
    unknown = ",".join(f"unknown{number}" for number in range(2000))
    pid_file = cluster.work / "pid"
    options = ["-s", "-o", f"{unknown},{masters}", "-N", container, "--pid-file", pid_file]
    run("dfs-mount", *options, target, timeout=20)
    Path(f"/proc/{container}/root{target}/late").write_text("late")

    pid = int(pid_file.read_text())
    os.kill(pid, signal.SIGTERM)
    wait_for("dfs-mount exits", lambda: has_ended(pid), seconds=20)
    assert f" {target} " not in Path(f"/proc/{container}/mountinfo").read_text()
    assert (cluster.top / "late").read_text() == "late"
