"""Encryption at rest: enabling it, rewrites, changed ciphertext, key rotation, and backups."""

import contextlib
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.basics import refused, run
from harness.calls import write_synced
from harness.loopback import Cluster
from harness.samples import Samples, files_below
from harness.settings import write_key

# Text to search the disks for. It tells whether it was written before or after `dfs keys enable`.
MARKER = "MARKER"
BEFORE = f"{MARKER}-BEFORE"
AFTER = f"{MARKER}-AFTER"
PIECES = 40
UNIT_BYTES = 16384
CRC32C_POLYNOMIAL = 0x105EC76F1


@pytest.fixture
def key_file(sandbox):
    return write_key(sandbox.work / "wrapping.key")


@pytest.fixture
def cluster(sandbox, key_file):
    """It has a wrapping key, but is not encrypted yet."""
    settings = {"peers": None, "session_ttl_s": 5, "compact_after_s": 0, "trash_s": 0}
    return Cluster(sandbox, settings=settings | {"wrapping_key_file": key_file}).up()


@pytest.fixture
def encrypted_files(cluster):
    """Enables encryption, and writes files of several layouts."""
    samples = Samples(cluster)
    cluster.dfs("keys", "enable")
    write_layouts(samples.directory)
    write_layouts(cluster.mount())
    cluster.stop("mount")
    return samples


def marked_lines(marker, count):
    return "".join(f"{marker} {number:08}\n" for number in range(count)).encode()


def write_layouts(directory):
    """A large file, a tiny one, a clone that is cut and overwritten, and a file of many small slices."""
    write_synced(directory / "large", marked_lines(AFTER, 150_000))
    write_synced(directory / f"{MARKER}-NAME", marked_lines(AFTER, 1))

    run("cp", "large", "clone", cwd=directory)
    os.truncate(directory / "clone", 1_234_567)
    run("dd", "if=large", "of=clone", "bs=999", "seek=77", "count=40", "conv=notrunc,fsync", cwd=directory)
    run("dd", "if=large", "of=pieces", "bs=700", f"count={PIECES}", "oflag=dsync", cwd=directory)


def find_on_disks(cluster, marker):
    """The files of the chunk daemons that contain the marker."""
    found = []
    for name in cluster.chunkds:
        for path in files_below(cluster.data(name)):
            # A daemon may delete a chunk at any time.
            with contextlib.suppress(FileNotFoundError):
                if marker.encode() in path.read_bytes():
                    found.append(path)
    return found


@contextlib.contextmanager
def appending(path, copy):
    """Appends synchronously to a file and to its local copy, from before the block until after it."""
    lines = marked_lines(BEFORE, 100)
    has_ended = threading.Event()

    def append():
        assert os.write(fd, lines) == len(lines)
        local.write(lines)

    def keep_appending():
        while not has_ended.wait(0.02):
            append()
        append()

    with contextlib.ExitStack() as stack:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_DSYNC, 0o644)
        stack.callback(os.close, fd)
        local = stack.enter_context(open(copy, "wb"))
        append()

        writer = stack.enter_context(ThreadPoolExecutor(1)).submit(keep_appending)
        stack.callback(has_ended.set)
        yield
    writer.result()


def put_victim(cluster, samples):
    """Stores /victim, and returns its chunk once that is sealed."""
    cluster.dfs("put", samples.create("victim", marked_lines(AFTER, 9000)), "/victim")
    cluster.wait_for("the chunk is sealed", lambda: cluster.slices("/victim")[0]["sealed"])
    return cluster.slices("/victim")[0]["chunk"]


def toggle_damage(cluster, name, chunk, *, unit):
    """Adds the CRC's polynomial to a unit of a replica, so checksums stay valid. A second call undoes it."""
    (path,) = cluster.data(name).rglob(f"{chunk:016x}.chunk")
    offset = 1000 + unit * UNIT_BYTES
    with open(path, "r+b") as file:
        changed = int.from_bytes(os.pread(file.fileno(), 5, offset), "little") ^ CRC32C_POLYNOMIAL
        os.pwrite(file.fileno(), changed.to_bytes(5, "little"), offset)


def test_a_wrapping_key_alone_does_not_enable_encryption(cluster):
    assert not cluster.json("keys", "ls")["encrypted"]
    cluster.refused(1, "not encrypted", "keys", "rotate")


def test_the_setting_encrypts_a_cluster_that_has_data(sandbox, key_file):
    cluster = Cluster(sandbox, masters=3, chunkds=1, settings={"compact_after_s": 0}).up()
    write_synced(cluster.mount() / "old", marked_lines(BEFORE, 10))

    for master in cluster.masters:
        assert not cluster.json("keys", "ls")["encrypted"]
        is_asked_for = cluster.leader() < master
        assert ("not encrypted yet" in cluster.dfs("health", check=False).stdout) == is_asked_for

        cluster.configure(master, {"wrapping_key_file": key_file, "encrypt": True})
        cluster.restart(master)

    cluster.wait_for("it is encrypted", lambda: cluster.json("keys", "ls")["encrypted"])
    cluster.wait_all_under_key(1)


def test_running_mounts_switch_over_and_plain_data_is_rewritten(cluster):
    samples = Samples(cluster)
    # This mount is idle during the switch, and then still has unencrypted chunks in its pool.
    idle = cluster.mount("idle")
    write_synced(idle / "late", marked_lines(BEFORE, 10))
    top = cluster.mount()
    for directory in (top, samples.directory):
        write_synced(directory / "old", marked_lines(BEFORE, 70_000))
    assert find_on_disks(cluster, BEFORE)

    with appending(top / "busy", samples.directory / "busy"):
        enabled = cluster.dfs("keys", "enable")
    assert "keep a copy of wrapping key" in enabled.stdout + enabled.stderr

    for directory in (idle, samples.directory):
        write_synced(directory / "late", marked_lines(AFTER, 10))
    for directory in (top, samples.directory):
        write_layouts(directory)
    assert find_on_disks(cluster, AFTER) == []

    cluster.wait_all_under_key(1)
    run("diff", "-r", samples.directory, top)
    cluster.stop("mount", "idle")
    samples.verify()
    cluster.wait_for("the plain chunks are deleted", lambda: not find_on_disks(cluster, MARKER))


def test_encrypted_files_are_compacted_and_defragmented(cluster, encrypted_files):
    def collect_garbage():
        cluster.dfs("gc")
        return cluster.status()["compaction"]

    removed = cluster.home / "removed"
    removed.write_bytes(marked_lines(AFTER, 20_000))
    compacted = cluster.status()["compaction"]["compacted"]
    cluster.dfs("put", removed, encrypted_files.create("kept", marked_lines(AFTER, 2000)), "/")
    cluster.dfs("rm", "/removed")

    cluster.wait_for("a chunk is compacted", lambda: collect_garbage()["compacted"] > compacted)
    # The leader notices a fragmented file when it is read.
    encrypted_files.verify()
    cluster.wait_for("/pieces is defragmented", lambda: collect_garbage()["defragmented"] >= PIECES)
    encrypted_files.verify()
    assert find_on_disks(cluster, MARKER) == []


def test_changed_ciphertext_is_never_returned_and_fsck_repairs_it(cluster, encrypted_files):
    chunk = put_victim(cluster, encrypted_files)
    for name in cluster.chunkds:
        toggle_damage(cluster, name, chunk, unit=1)
    cluster.refused(1, "no replica has authentic data", "cat", "/victim")

    # Each replica is damaged in a different unit.
    other_units = {"chunkd-2": 2, "chunkd-3": 3}
    for name, unit in other_units.items():
        toggle_damage(cluster, name, chunk, unit=1)
        toggle_damage(cluster, name, chunk, unit=unit)
    encrypted_files.verify()

    # Only the first replica is damaged.
    for name, unit in other_units.items():
        toggle_damage(cluster, name, chunk, unit=unit)
    cluster.dfs("fsck", "--deep", "--repair")
    cluster.wait_logged("master-1", "damaged or missing.*fails authentication")

    # Only the repaired replica is intact.
    for name in other_units:
        toggle_damage(cluster, name, chunk, unit=1)
    encrypted_files.verify()


def test_a_new_data_key_retires_the_old_one_despite_changed_replicas(cluster, encrypted_files):
    chunk = put_victim(cluster, encrypted_files)
    for name in ("chunkd-2", "chunkd-3"):
        toggle_damage(cluster, name, chunk, unit=1)

    cluster.dfs("keys", "rotate")
    cluster.wait_all_under_key(2)
    assert cluster.dfs("keys", "ls").stdout
    encrypted_files.verify()
    assert find_on_disks(cluster, MARKER) == []


def test_every_master_needs_the_current_wrapping_key(cluster, encrypted_files, key_file):
    cluster.dfs("keys", "rotate")
    cluster.wait_all_under_key(2)
    old_key = key_file.read_text()
    second_key_file = write_key(cluster.home / "master-2.key")
    cluster.configure_extra_master(
        "master-2", {"join": True, "wrapping_key_command": f"cat {second_key_file}"}
    )
    address = cluster.address["master-2"]
    cluster.start("master-2")
    cluster.wait_logged("master-2", "serving")

    assert "is not in the output" in cluster.refused(1, "have wrapping key", "master", "add", address)
    shutil.copyfile(key_file, second_key_file)
    cluster.dfs("master", "add", address)

    write_key(key_file)
    cluster.refused(1, f"{address} must be running and have wrapping key", "keys", "rotate", "--wrapping-key")
    shutil.copyfile(key_file, second_key_file)
    cluster.dfs("keys", "rotate", "--wrapping-key")

    cluster.stop("master-1")
    key_file.unlink()
    refused(2, "cannot load the wrapping key from", *cluster.command("master-1"))
    key_file.write_text(old_key)
    wrong_key = "the cluster is encrypted, and its wrapping key [0-9a-f]{16} is not in"
    refused(2, wrong_key, *cluster.command("master-1"), "--log", "off")

    shutil.copyfile(second_key_file, key_file)
    cluster.start("master-1")
    cluster.wait_ready()
    assert cluster.json("keys", "ls")["current"] == 2
    encrypted_files.verify()


def test_a_backup_is_encrypted_and_restores_with_the_key_of_its_time(cluster, encrypted_files, key_file):
    master = cluster.command("master-1")
    backup = cluster.home / "backup"
    cluster.dfs("keys", "rotate")
    cluster.wait_all_under_key(2)
    run(*master, "backup", backup)
    assert MARKER.encode() not in backup.read_bytes()

    cluster.dfs("rm", "/large")
    old_key = key_file.read_text()
    new_key = write_key(key_file).read_text()
    cluster.dfs("keys", "rotate", "--wrapping-key")
    cluster.kill("master-1")
    cluster.wipe("master-1")

    refused(2, "is encrypted with wrapping key", *master, "restore", backup)
    key_file.write_text(f"{new_key}\n{old_key}\n")
    run(*master, "restore", backup)
    cluster.start("master-1")
    cluster.wait_ready()

    cluster.dfs("put", encrypted_files.create("restored", marked_lines(AFTER, 2000)), "/")
    encrypted_files.verify()
    cluster.fsck()
    assert find_on_disks(cluster, MARKER) == []
