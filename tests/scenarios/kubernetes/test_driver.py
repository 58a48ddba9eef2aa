"""The CSI driver's calls, over its sockets."""

import errno
import fcntl
import os

import pytest

from harness.basics import MIB, mounted, refused, run, wait_for
from harness.calls import write_synced

from .csi import MULTI_NODE_READER, SINGLE_NODE_WRITER, SINGLE_POD_WRITER, capability, code
from .driver import Driver


@pytest.fixture(scope="module")
def driver(module_sandbox):
    return Driver(module_sandbox)


@pytest.fixture
def controller(driver):
    return driver.controller


def assert_write_fails(number, path, size=1):
    with pytest.raises(OSError, match=os.strerror(number)):
        write_synced(path, os.urandom(size))


def test_calls_can_be_repeated_and_conflicts_get_their_codes(driver, controller):
    volume = controller.create("a name/with a slash", MIB)
    assert controller.create("a name/with a slash", MIB) == volume
    assert code(controller.create, "a name/with a slash", 2 * MIB) == "ALREADY_EXISTS"
    assert code(controller.create, "new", MIB, source={"snapshot": {"id": "none"}}) == "NOT_FOUND"
    assert code(controller.create, "new", 1, source={"volume": {"id": volume}}) == "OUT_OF_RANGE"
    assert code(controller.create, "new", MIB, parameters={"tier": "none"}) == "INVALID_ARGUMENT"
    assert code(controller.create, "new", MIB, parameters={"replicas": "5"}) == "INVALID_ARGUMENT"
    assert code(controller.create, "new", MIB, capabilities=[{"block": {}}]) == "INVALID_ARGUMENT"
    assert code(driver.publish, "new") == "NOT_FOUND"
    assert code(driver.node.create, "new", MIB) == "UNIMPLEMENTED"

    assert code(driver.publish, volume, use=capability(flags=["colour"])) == "FAILED_PRECONDITION"
    pod = driver.publish(volume)
    driver.publish(volume)
    assert code(driver.publish, volume, read_only=True) == "ALREADY_EXISTS"
    for _ in range(2):
        driver.unpublish(volume, pod)
        driver.delete(volume)
    assert not pod.exists()
    assert not mounted(driver.staging(volume))


def test_pages_list_each_volume_once(controller):
    wanted = [controller.create(f"listed-{number}", MIB) for number in range(3)]
    pages = [controller.call("ListVolumes", limit=2)]
    while pages[-1]["token"]:
        pages.append(controller.call("ListVolumes", limit=2, token=pages[-1]["token"]))
    listed = [entry["volume"]["id"] for page in pages for entry in page["entries"]]
    assert [volume for volume in listed if volume in wanted] == wanted
    assert code(controller.call, "ListVolumes", token="other") == "ABORTED"


def test_the_size_is_a_hard_limit_that_grows_online(driver, controller):
    volume = controller.create("sized", 4 * MIB)
    pod = driver.publish(volume)
    assert_write_fails(errno.EDQUOT, pod / "file", 5 * MIB)

    for size in (8 * MIB, MIB):
        assert controller.call("ControllerExpandVolume", volume=volume, range={"required": size})["bytes"] == 8 * MIB
    write_synced(pod / "file", os.urandom(5 * MIB))
    wanted = {"total": 8 * MIB, "used": 5 * MIB, "available": 3 * MIB, "unit": 1}
    wait_for("the statistics follow", lambda: wanted in driver.node.call("NodeGetVolumeStats", volume=volume, path=pod)["usage"])


def test_access_modes(driver, controller):
    volume = controller.create("modes", MIB)
    only = capability(SINGLE_POD_WRITER)
    (driver.publish(volume, "writer", only) / "file").write_text("shared")
    assert code(driver.publish, volume, "second", only) == "FAILED_PRECONDITION"

    for reader in (driver.publish(volume, "a", read_only=True), driver.publish(volume, "b", capability(MULTI_NODE_READER))):
        assert (reader / "file").read_text() == "shared"
        assert_write_fails(errno.EROFS, reader / "file")


def test_a_volumes_identity_reaches_nothing_else_and_ends_with_it(driver, controller):
    volume = controller.create("confined", MIB)
    own = ("--credential", driver.work / "own.credential")
    pod = driver.publish(volume)
    own[1].write_text(driver.staged_credential(volume))
    driver.unpublish(volume, pod)
    assert driver.cluster.dfs(*own, "ls", "/..").stdout == ""
    assert not driver.cluster.succeeds(*own, "quota", "set", "/", "--bytes", "1GiB")

    driver.delete(volume)
    assert not driver.cluster.succeeds(*own, "ls", "/")
    refused(2, "must not have an admin", "dfs-csi", "--endpoint", driver.work / "other.sock", "--role", "node")


def test_clones_share_data_and_snapshots_outlast_their_volume(driver, controller):
    def stat(volume):
        return driver.cluster.json("stat", "--chunks", f"/kubernetes/volumes/{volume}/data/dir/file")[0]

    data = os.urandom(MIB)
    pod = driver.publish(controller.create("origin", 2 * MIB))
    (pod / "dir").mkdir()
    (pod / "dir/file").write_bytes(data)
    (pod / "link").symlink_to("dir/file")
    os.chown(pod, 7, 8)
    snapshot = controller.call("CreateSnapshot", volume="origin", name="monday")
    assert controller.call("CreateSnapshot", volume="origin", name="monday") == snapshot
    (pod / "later").touch()

    clone = driver.publish(controller.create("clone", 2 * MIB, source={"volume": {"id": "origin"}}, parameters={"replicas": "2"}))
    assert (sorted(os.listdir(clone)), os.listdir(pod / ".snapshots")) == (["dir", "later", "link"], ["monday"])
    assert stat("clone")["slices"][0]["chunk"] == stat("origin")["slices"][0]["chunk"]
    assert os.getxattr(clone / "link", "user.dfs.replication") == b"2"
    assert code(controller.call, "CreateSnapshot", volume="clone", name="monday") == "ALREADY_EXISTS"

    driver.unpublish("origin", pod)
    driver.delete("origin")
    assert controller.call("ListSnapshots", volume="origin")["entries"] == [snapshot]
    restored = driver.publish(controller.create("restored", 2 * MIB, source={"snapshot": {"id": "monday"}}))
    controller.call("DeleteSnapshot", snapshot="monday")
    assert ((restored / "link").read_bytes(), restored.stat().st_uid, (restored / "later").exists()) == (data, 7, False)
    assert not (driver.cluster.top / "kubernetes/volumes/origin").exists()


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_full_volume_comes_back_from_the_trash(driver, controller, has_snapshot):
    volume = controller.create(f"undone-{has_snapshot}", 4 * MIB)
    pod = driver.publish(volume)
    (pod / "dir").mkdir()
    files = {f"dir/{number}": os.urandom(MIB // 8) for number in range(32)}
    for name, data in files.items():
        (pod / name).write_bytes(data)
    run("chattr", "+i", pod / "dir/0", pod / "dir")
    if has_snapshot:
        controller.call("CreateSnapshot", volume=volume, name="kept")

    driver.unpublish(volume, pod)
    driver.delete(volume)
    assert code(driver.publish, volume) == "NOT_FOUND"
    driver.cluster.dfs("trash", "restore", f"/kubernetes/volumes/{volume}")
    wait_for("it can be mounted", lambda: code(driver.publish, volume) == "OK")
    assert {name: (pod / name).read_bytes() for name in files} == files
    assert_write_fails(errno.EDQUOT, pod / "more", MIB)


def test_restoring_the_whole_trash_harms_no_volume(driver, controller):
    pods = {name: driver.publish(controller.create(name, MIB)) for name in ("living", "missed")}
    for name, pod in pods.items():
        write_synced(pod / "file", name.encode())
    driver.unpublish("missed", pods["missed"])
    driver.delete("missed")

    driver.cluster.dfs("trash", "restore", "--all", "/kubernetes", check=False)
    assert os.listdir(driver.cluster.top / "kubernetes/deleting") == []
    wait_for("it can be mounted", lambda: code(driver.publish, "missed") == "OK")
    assert [(pod / "file").read_text() for pod in pods.values()] == list(pods)


def test_a_volume_that_another_controller_is_creating_is_not_deleted(driver, controller):
    top = driver.cluster.top / "kubernetes"
    (top / "volumes/partial").mkdir()
    with (top / "mark").open("w") as mark:
        fcntl.lockf(mark, fcntl.LOCK_EX)
        (top / "mark").rename(top / "deleting/partial")
        assert code(controller.create, "partial", MIB) == "ABORTED"
        assert (top / "volumes/partial").exists()
    driver.delete("partial")
    assert not (top / "volumes/partial").exists()


def test_parameters_become_the_policy(driver, controller):
    volume = controller.create("coded", MIB, parameters={"erasure": "2+1", "trash": "off"})
    pod = driver.publish(volume)
    write_synced(pod / "file", b"data")
    assert "2+1" in driver.cluster.dfs("stat", f"/kubernetes/volumes/{volume}/data/file").stdout

    driver.unpublish(volume, pod)
    driver.delete(volume)
    assert "file" not in driver.cluster.dfs("trash", "ls", f"/kubernetes/volumes/{volume}").stdout


def test_a_group_is_applied_once(driver, controller):
    volume = controller.create("grouped", MIB)
    pod = driver.publish(volume)
    (pod / "old").touch(0o600)
    (pod / "outside").symlink_to(driver.credential)

    use = capability(SINGLE_NODE_WRITER, group="2000")
    driver.publish(volume, "first", use)
    (pod / "key").touch(0o600)
    driver.publish(volume, "second", use)
    found = [(pod / name).stat() for name in ("old", "key", "outside")]
    assert [(one.st_gid, one.st_mode & 0o777) for one in found] == [(2000, 0o660), (2000, 0o600), (0, 0o600)]


def test_a_static_volume_has_the_identity_of_its_secret(driver):
    (driver.cluster.top / "team/a,b").mkdir(parents=True)
    (driver.cluster.top / "team/a,b/file").touch()
    driver.cluster.dfs("access", "create", "team", "--path", "/team", "--out", driver.work / "team")
    secrets = {"credential": (driver.work / "team").read_text()}

    admin = {"credential": run("cat", os.environ["DFS_CREDENTIAL"]).stdout}
    assert code(driver.publish, "static", secrets=admin) == "INVALID_ARGUMENT"
    assert code(driver.publish, "static", secrets=secrets, context={"subDir": "/a,b"}) == "INVALID_ARGUMENT"
    pod = driver.publish("static", use=capability(group="2000"), secrets=secrets, context={"subdir": "/a,b"})
    assert (os.listdir(pod), pod.stat().st_gid) == (["file"], 0)


def test_one_process_serves_all_and_its_mounts_outlast_it(driver):
    alone = driver.serve("alone", "--directory", "/other", "--state-dir", driver.work / "alone", has_admin=True)
    pod = driver.publish(alone.create("alone", MIB), node=alone)
    driver.kill("alone")
    write_synced(pod / "file", b"data")
    assert driver.cluster.dfs("cat", "/other/volumes/alone/data/file").stdout == "data"
