"""Settings, and the commands that examine and maintain a cluster."""

import json
import os
import subprocess
import time

from harness.basics import need, refused, run
from harness.loopback import Cluster


def on_a_terminal(cluster, command):
    environment = cluster.environment | {"TERM": "xterm"}
    return run(
        "script",
        "-qec",
        f"stty cols 120 rows 24; {command}",
        "/dev/null",
        env=environment,
        check=False,
        stdin=subprocess.DEVNULL,
    ).stdout


def test_settings_are_read_as_people_type_them(cluster, top):
    file = cluster.home / "typed.toml"
    file.write_text('\ufeffmasters = "127.0.0.1, 127.0.0.1:7101"\r\nconnect_timeout = "1m"\r\n')
    alone = {key: value for key, value in cluster.environment.items() if key != "DFS_MASTERS"}
    assert "source" in run("dfs", "--config", str(file), "--timeout", "1m", "ls", env=alone).stdout
    assert (
        "127.0.0.1:7100: Connection refused"
        in run("dfs", "--config", str(file), "doctor", env=alone, check=False).stdout
    )

    file.write_text("mastres = 'a'")
    cluster.refused(2, "did you mean `masters`?", "--config", str(file), "ls")
    file.write_text("listen = '0.0.0.0'")
    for role, more in [
        ("MASTER", {"ID": "1", "SESSION_TTL": "1m"}),
        ("CHUNKD", {"MASTERS": "a,b", "RACK": "7"}),
    ]:
        keys = {"ADVERTISE": "name", "DATA": f"{cluster.home}/unused", "CLUSTER_KEY_FILE": cluster.key} | more
        keys["AUTHENTICATION"] = "off"
        variables = {f"DFS_{role}__{key}": value for key, value in keys.items()}
        assert (
            "valid"
            in run(
                f"dfs-{role.lower()}", "--check-config", "--config", str(file), env=alone | variables
            ).stdout
        )
    assert not os.path.exists(f"{cluster.home}/unused")


def test_bench_measures_and_cleans_up(cluster, top):
    (top / "made/below").mkdir(parents=True)
    for place in ("/made", f"{top}/made"):
        rates = cluster.json("bench", "--size", "2M", "--files", "20", place)
        assert len(rates) == 6, rates
        assert all(row["rate"] > 0 for row in rates), rates
        assert os.listdir(top / "made") == ["below"], rates


def test_doctor_passes_a_healthy_cluster(cluster, top):
    checks = {check["check"]: check["status"] for check in cluster.json("doctor")["checks"]}
    assert {checks[name] for name in ("FUSE", "programs", "clocks", "ports", "versions")} == {"ok"}, checks
    assert checks["credential"] == "warning", checks


def test_set_warns_of_too_few_daemons(cluster):
    cluster.dfs("mkdir", "/made")
    assert "only 2 are usable" in cluster.dfs("set", "--replicas", "7", "/made").stderr
    assert cluster.dfs("set", "--replicas", "2", "/made").stderr == ""


def test_long_commands_show_progress_on_a_terminal(cluster, top):
    need("script")
    cluster.stop("mount")
    for command, texts in [
        ("dfs fsck", ["checking the metadata", "no problems found"]),
        ("dfs gc --wait", ["compacting: ", "were compacted"]),
        ("dfs node drain chunkd-2 --wait", ["draining", "is empty"]),
        (
            f"dfs-master backup --config {cluster.config('master-1')} {cluster.home}/backup",
            ["verifying", "everything up to"],
        ),
    ]:
        shown = on_a_terminal(cluster, command)
        assert all(text in shown for text in texts), shown
    cluster.refused(1, "several chunk daemons", "node", "drain", "127.0.0.1")


def test_a_drain_waits_for_chunks_that_no_heartbeat_has_counted(cluster):
    source = cluster.home / "contents"
    source.write_text("kept")
    cluster.dfs("node", "drain", "chunkd-1")
    cluster.dfs("put", source, "/file")

    cluster.dfs("node", "undrain", "chunkd-1")
    cluster.dfs("node", "drain", "chunkd-2", "--wait")
    cluster.kill("chunkd-2")
    assert cluster.dfs("--timeout", 20, "cat", "/file").stdout == "kept"


def test_fsck_and_doctor_explain_a_lost_daemon(cluster, top):
    cluster.stop("mount")
    cluster.dfs("node", "drain", "chunkd-2", "--wait")
    cluster.kill("chunkd-1")
    cluster.wait_for(
        "fsck names the file", lambda: '"/source/large"' in cluster.dfs("fsck", check=False).stdout
    )
    assert "could not be checked: check again" in cluster.dfs("fsck", check=False).stderr
    report = json.loads(cluster.dfs("doctor", "--json", check=False).stdout)
    assert not report["ok"], report
    assert any("start dfs-chunkd" in (check["fix"] or "") for check in report["checks"]), report


def test_a_lock_shows_its_end_and_months_are_not_taken_for_minutes(cluster):
    need("script")
    assert "M means months" in on_a_terminal(cluster, "dfs snapshot create / a --lock-until 30M")
    assert cluster.json("snapshot", "ls", "/") == []

    shown = on_a_terminal(cluster, "dfs snapshot create / a --lock-until 1months")
    assert cluster.json("snapshot", "ls", "/")[0]["locked_until"][:19] in shown
    cluster.refused(2, "M means months", "snapshot", "lock", "/", "a", "--until", "2M")


def test_admin_commands_wait_for_a_leader_but_not_beyond_their_timeout(sandbox):
    cluster = Cluster(sandbox, 3, 1, {"replicas": 1}).up()
    cluster.wait_replicated()
    cluster.kill(cluster.leader())
    cluster.run("dfs-master", "backup", "--config", cluster.config("master-1"), cluster.home / "backup")

    cluster.kill(cluster.leader())
    began = time.monotonic()
    cluster.refused(1, "cannot reach the cluster", "--timeout", 1, "jobs")
    assert time.monotonic() - began < 15


def test_check_config_reads_the_certificates_of_the_trace_collector(sandbox):
    cluster = Cluster(sandbox, 1, 1)
    for program in ("master", "chunkd"):
        missing = str(cluster.home / "missing.pem")
        telemetry = {"otlp_endpoint": "https://127.0.0.1:4318", "otlp_authority_file": missing}
        cluster.configure(f"{program}-1", {"telemetry": telemetry})

        check = ["--check-config", "--config", cluster.config(f"{program}-1")]
        refused(2, "missing.pem: No such file", f"{cluster.programs}/dfs-{program}", *check)
