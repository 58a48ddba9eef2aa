"""`dfs jobs`: the list, real progress and real failures."""

import os
import re
import time
from datetime import datetime

from harness.basics import MIB, ROOT
from harness.local import LocalCluster
from harness.loopback import Cluster
from harness.settings import write_key


def jobs(cluster):
    return {job["name"]: job for job in cluster.json("jobs")}


def put_file(cluster, path):
    source = cluster.home / "source"
    source.write_bytes(os.urandom(MIB))
    cluster.dfs("put", source, path)


def test_the_manual_lists_every_job_and_its_figures(sandbox):
    cluster = LocalCluster(sandbox).up()
    manual = (ROOT / "docs/operations/monitor.md").read_text()
    rows = re.findall(r"^\| `([a-z-]+)` \|.*\|(.*)\|$", manual, re.MULTILINE)
    assert rows

    documented = [(name, set(re.findall(r"`(\w+)`", figures))) for name, figures in rows]
    assert [(job["name"], set(job["progress"])) for job in cluster.json("jobs")] == documented


def test_a_removed_file_passes_through_the_jobs_without_an_error(sandbox):
    cluster = Cluster(sandbox, settings={"trash_s": 1, "session_ttl_s": 7}).up()
    put_file(cluster, "/file")
    cluster.dfs("rm", "/file")

    def is_deleted():
        now = jobs(cluster)
        return now["replica-checks"]["progress"]["deleted_replicas"] >= 3 and cluster.status()["chunks"] == 0

    cluster.wait_for("the replicas are deleted", is_deleted)
    after = jobs(cluster)
    assert after["trash-expiry"]["progress"] == {"kept_entries": 0, "purged_entries": 1}
    assert after["orphans"]["progress"]["freed_inodes"] >= 1
    assert after["sealing"]["progress"]["sealed_chunks"] >= 1
    assert after["garbage-collection"]["progress"]["dropped_chunks"] >= 1
    assert [job for job in after.values() if job["errors"] or job["last_error"]] == []


def test_a_failing_conversion_shows_its_cause_which_outlasts_the_recovery(sandbox):
    cluster = Cluster(sandbox, chunkds=4, settings={"compact_after_s": 1}).up()
    put_file(cluster, "/file")
    assert jobs(cluster)["conversion"]["last_error"] is None

    began = int(time.time())
    cluster.kill("chunkd-4")
    cluster.dfs("set", "--erasure", "2+2", "/file")
    cluster.wait_for("the conversion is retried", lambda: jobs(cluster)["conversion"]["errors"] >= 2)

    failing = jobs(cluster)["conversion"]
    cause = "a conversion needs 4 chunk daemons with free space, and 3 are available"
    cause += "; the others are down, draining or full"
    assert failing["last_error"]["message"] == f"converting data: {cause}"
    assert began <= datetime.fromisoformat(failing["last_error"]["time"]).timestamp() <= time.time()
    assert failing["progress"] == {"waiting_bytes": MIB, "converted_bytes": 0}
    assert re.search(f"^conversion .*{cause}$", cluster.dfs("jobs").stdout, re.MULTILINE)

    cluster.start("chunkd-4")
    converted = {"waiting_bytes": 0, "converted_bytes": MIB}
    cluster.wait_for("the data is converted", lambda: jobs(cluster)["conversion"]["progress"] == converted)
    assert jobs(cluster)["conversion"]["last_error"]


def test_a_repair_that_has_no_daemon_to_copy_to_is_shown(sandbox):
    cluster = Cluster(sandbox, chunkds=3).up()
    put_file(cluster, "/file")
    cluster.kill("chunkd-3")
    cluster.wait_for("it is shown", lambda: jobs(cluster)["repair"]["progress"]["under_replicated_chunks"])


def test_a_new_leader_reports_the_master_that_it_cannot_reach(sandbox):
    cluster = Cluster(sandbox, masters=3, chunkds=1).up()
    cluster.wait_replicated()
    former = cluster.leader()
    cluster.stop(former)
    cluster.wait_ready()

    def is_reported():
        survey = jobs(cluster)["master-survey"]
        return survey["progress"] == {"responding_masters": 2} and survey["last_error"]

    error = cluster.wait_for("the survey fails", is_reported)
    assert error["message"].startswith(f"asking {former.replace('-', ' ')}: ")
    assert cluster.dfs("jobs").stdout.startswith(cluster.address[cluster.leader()])


def test_the_key_of_another_cluster_is_refused(sandbox):
    cluster = Cluster(sandbox, chunkds=1).up()
    other = sandbox.work / "other.key"
    write_key(other)
    cluster.refused(1, "key", "jobs", env=cluster.environment | {"DFS_CLUSTER_KEY_FILE": str(other)})
