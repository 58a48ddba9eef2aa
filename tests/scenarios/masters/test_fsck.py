"""`dfs fsck` on a namespace that needs scratch files: its memory, its progress and an interruption."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness.basics import MIB, memory
from harness.loopback import Cluster

FILES = 30_000
# The last one checks the replicas.
STEPS = 10


def test_a_check_takes_little_memory_and_can_be_interrupted(sandbox):
    cluster = Cluster(sandbox).up()
    place = cluster.mount()
    for _ in range(FILES):
        os.mknod(place / os.urandom(50).hex())
    cluster.stop("mount")
    cluster.restart(*cluster.masters)

    # A backup fills the store's cache.
    master = cluster.masters[0]
    cluster.run("dfs-master", "backup", "--config", cluster.config(master), cluster.home / "backup")
    process = Path(f"/proc/{cluster.processes[master].pid}")
    (process / "clear_refs").write_text("5")
    before = memory(process, "VmRSS")
    assert cluster.json("fsck")["files"] == FILES + 1
    assert memory(process, "VmHWM") - before < 20 * MIB

    def job():
        return next(job for job in cluster.json("jobs") if job["name"] == "fsck")

    def uses_scratch_files():
        progress = job()["progress"]
        return progress["step"] and progress["read_rows"] and progress["scratch_bytes"]

    cluster.spawn("checks", ["sh", "-c", 'while "$0" fsck; do :; done', f"{cluster.programs}/dfs"])
    cluster.wait_for("a check shows its progress", uses_scratch_files, interval=0.01)
    os.killpg(cluster.processes["checks"].pid, signal.SIGTERM)
    cluster.kill("checks")

    def has_ended():
        try:
            files = [os.readlink(link) for link in (process / "fd").iterdir()]
        except FileNotFoundError:
            return False
        return not any(file.endswith("(deleted)") for file in files) and job()["progress"]["step"] == 0

    cluster.wait_for("the scratch files are closed", has_ended)
    assert job()["errors"] == 0
    cluster.dfs("fsck")


def test_a_new_leader_waits_for_the_chunk_daemons_before_it_checks_replicas(sandbox):
    cluster = Cluster(sandbox, chunkds=1, settings={"replicas": 1}).up()
    cluster.dfs("put", "-", "/file", input="data")
    cluster.stop("chunkd-1", "master-1")
    cluster.start("master-1")
    cluster.wait_for("it leads", lambda: cluster.succeeds("jobs"))

    def is_at_replicas():
        return any(job["name"] == "fsck" and job["progress"]["step"] == STEPS for job in cluster.json("jobs"))

    with ThreadPoolExecutor() as pool:
        check = pool.submit(cluster.dfs, "fsck", "--deep")
        cluster.wait_for("the check runs", lambda: check.done() or is_at_replicas())
        cluster.start("chunkd-1")
        assert "1 of 1 replicas checked" in check.result().stdout
