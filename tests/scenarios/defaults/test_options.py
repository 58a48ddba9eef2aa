"""What a mount does without options: it is hard, nosuid and nodev, and recovers if something restarts it."""

import ctypes
import errno
import os
import shutil
import signal
import stat

import pytest

from harness.basics import refused, run, wait_for
from harness.local import LocalCluster
from harness.loopback import Cluster

NOBODY = 65534


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    cluster = LocalCluster(module_sandbox).up("--chunkds", 1)
    os.chmod(shutil.copy(shutil.which("id"), cluster.top), 0o4755)
    os.mknod(cluster.top / "null", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    return cluster


def powers(top):
    """Whether a set-user-id program makes its caller root, and whether a device can be opened."""
    is_root = run(top / "id", "-u", user=NOBODY).stdout == "0\n"
    return is_root, run("cat", top / "null", check=False).returncode == 0


def test_set_user_id_and_devices_work_only_on_request(cluster):
    assert powers(cluster.top) == (False, False)
    assert powers(cluster.mount("plain")) == (False, False)

    trusting = cluster.mount("trusting", "suid,dev")
    assert powers(trusting) == (True, True)
    for options, expected in (("rw", (True, True)), ("nosuid", (False, True)), ("rw", (False, True))):
        run("dfs-mount", "-o", f"remount,{options}", trusting)
        assert powers(trusting) == expected, options


def test_a_mount_is_hard_and_a_remount_cannot_make_it_soft(cluster):
    run("dfs-mount", "-o", "remount,hard,norecover", cluster.top)
    refused(2, "cannot change soft:", "dfs-mount", "-o", "remount,ro,soft", cluster.top)
    assert not os.statvfs(cluster.top).f_flag & os.ST_RDONLY

    soft = cluster.mount("soft", "soft")
    run("dfs-mount", "-o", "remount,timeout=60", soft)
    refused(2, "cannot change hard:", "dfs-mount", "-o", "remount,hard", soft)


def test_a_mount_in_the_background_recovers_unless_it_is_told_not_to(cluster):
    recovering = cluster.mount("recovering")
    ending = cluster.mount("ending", "norecover")
    for name in ("recovering", "ending"):
        os.kill(cluster.pid(name), signal.SIGKILL)

    wait_for("it has recovered", lambda: "recovered the mount" in cluster.log("recovering"))
    assert os.statvfs(recovering).f_blocks > 0
    with pytest.raises(OSError, check=lambda error: error.errno in (errno.ENOTCONN, errno.ECONNABORTED)):
        os.statvfs(ending)


def test_doctor_says_whether_syncfs_reaches_a_mount(sandbox):
    cluster = Cluster(sandbox, chunkds=1).up()
    top = cluster.mount()
    checks = cluster.json("doctor", check=False)["checks"]
    [detail] = [check["detail"] for check in checks if check["check"] == "sync" and str(top) in check["detail"]]

    with open(top / "log", "wb", buffering=0) as log:
        log.write(b"line")
        assert ctypes.CDLL(None).syncfs(log.fileno()) == 0
        metrics = cluster.get("mount")[1]

    is_promised = detail.startswith("sync and syncfs flush")
    assert ('"syncfs"' in metrics) == is_promised, detail
    assert "\ndfs_mount_write_buffer_bytes 0\n" in metrics or not is_promised
