"""Conversions between replicas and codes: under writes, when they fail, and after a backup."""

import itertools
import os
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.basics import MIB, run, size


@pytest.mark.needs("nft")
def test_a_failed_encoding_leaves_nothing_behind_and_succeeds_later(cluster):
    written = cluster.write("failing", [32 * MIB])
    before = cluster.status()["erasure"]["failed"]
    used = []

    def has_failed_often():
        used.append(cluster.used())
        return cluster.status()["erasure"]["failed"] >= before + 4

    # These two daemons stay attached to the master, but accept no fragment.
    run("nft", "add table ip t; add chain ip t c { type filter hook input priority 0; }")
    run("nft", "add rule ip t c tcp dport 7201-7202 reject with tcp reset")
    cluster.dfs("set", "-r", "--erasure", "6+1", "/failing")
    cluster.wait_for("the encoding has failed four times", has_failed_often, seconds=300)
    assert cluster.status()["erasure"]["error"]
    assert cluster.forms("/failing/0") == {"replicas"}
    assert max(used) < 4.3 * written, "the attempts accumulate"
    cluster.wait_used(3.1 * written)

    run("nft", "delete table ip t")
    cluster.set("/failing")
    cluster.wait_used(1.2 * written)
    cluster.compare()


def test_encoded_files_can_be_changed_cloned_and_converted_again(cluster):
    cluster.write("files", [3 * MIB])
    path = cluster.top / "files/0"
    data = bytearray(path.read_bytes())
    cluster.set("-r", "--erasure", "4+2", "/files")
    cluster.dfs("snapshot", "create", "/files", "before")
    cluster.dfs("cp", "/files/0", "/files/clone")
    for name in ("files/clone", "files/.snapshots/before/0"):
        cluster.expect(name, data)

    with open(path, "r+b") as file:
        file.truncate(2 * MIB + 5)
        del data[2 * MIB + 5 :]
        for offset in (1000, len(data)):
            data[offset : offset + 5000] = os.urandom(5000)
            os.pwrite(file.fileno(), data[offset : offset + 5000], offset)

    cluster.expect("files/0", data)
    for code, form in [("4+2", "4+2"), ("3+3", "3+3"), ("off", "replicas")]:
        if code == "off":
            cluster.dfs("snapshot", "rm", "/files", "before")
            del cluster.digests["files/.snapshots/before/0"]
        cluster.set("-r", "--erasure", code, "/files")
        cluster.wait_for(f"the file is {form}", lambda form=form: cluster.forms("/files/0") == {form})
        cluster.compare("files")


@pytest.mark.needs("fsx")
def test_fsx_passes_while_its_file_is_converted(cluster):
    cluster.dfs("mkdir", "/fsx")
    cluster.set("--erasure", "4+2", "/fsx")
    settings = cluster.home / "fsx.toml"
    operations = (
        "close_open",
        "read",
        "write",
        "mapread",
        "mapwrite",
        "invalidate",
        "fsync",
        "punch_hole",
        "copy_file_range",
    )
    settings.write_text(
        "flen = 8388608\n[weights]\ntruncate = 0.02\n" + "".join(f"{name} = 1\n" for name in operations)
    )
    codes = itertools.cycle(["4+2", "2+1", "off"])
    conversions = 0
    command = ["fsx", "-q", "-f", str(settings), "-N", size(20000, 1000), "-P", cluster.home]
    for seed in range(1, size(20, 200)):
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(run, *command, "-S", str(seed), f"{cluster.top}/fsx/file", timeout=900)
            while not running.done():
                before = cluster.status()["erasure"]["converted"]
                cluster.dfs(
                    "--timeout", "3", "set", "-r", "--wait", "--erasure", next(codes), "/fsx", check=False
                )
                conversions += 0 if running.done() else cluster.status()["erasure"]["converted"] - before
            running.result()
        if conversions >= size(10, 3):
            return
    raise AssertionError(f"only {conversions} conversions while fsx ran")


def test_a_backup_from_before_a_conversion_restores_all_data(cluster, encoded):
    config = cluster.config("master-1")
    backup = f"{cluster.home}/backup"
    cluster.write("replicated", [3 * MIB])
    cluster.stop("writer")
    cluster.run("dfs-master", "backup", "--config", config, backup)
    cluster.set("-r", "--erasure", "2+1", "/")
    cluster.kill("master-1")
    shutil.rmtree(cluster.data("master-1"))
    cluster.run("dfs-master", "restore", "--config", config, "--discard-newer", backup)
    cluster.start("master-1")
    cluster.wait_ready()
    cluster.compare()
    cluster.fsck(120)
