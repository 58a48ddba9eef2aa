"""The alert rules and the dashboard with two clusters in one Prometheus, on synthetic series."""

import json
import re

import pytest

from harness.basics import ROOT, run

pytestmark = pytest.mark.needs("promtool")

RULES = ROOT / "deploy/prometheus-alerts.yml"
ALWAYS = "1x30"
NEVER = "0x30"
FALLS = "1x5 0x24"
VANISHES = "1x5 stale"


def assert_firing(directory, series, alerts, expected):
    """After two minutes, the selected alerts fire for exactly these labels. A healthy cluster runs too."""
    healthy = {f'{name}{{job="dfs",instance="a"}}': ALWAYS for name in ("up", "dfs_master_leader")}
    check = {
        "expr": f'count by (job, cluster) (ALERTS{{alertstate="firing",{alerts}}})',
        "eval_time": "2m",
        "exp_samples": [{"labels": f"{{{labels}}}", "value": 1} for labels in expected],
    }
    run_rules(directory, healthy | series, check)


def run_rules(directory, series, check):
    inputs = [{"series": name, "values": values} for name, values in series.items() if values]
    test = {"interval": "5s", "input_series": inputs, "promql_expr_test": [check]}

    path = directory / "test.yml"
    path.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "5s", "tests": [test]}))
    done = run("promtool", "test", "rules", path, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("labels", ['job="dfs-b"', 'job="dfs",cluster="b"'])
@pytest.mark.parametrize(
    ("up", "leader"),
    [(ALWAYS, ALWAYS), (ALWAYS, FALLS), (FALLS, VANISHES), (NEVER, None), (VANISHES, VANISHES)],
    ids=["healthy", "no majority", "masters die", "never reached", "targets removed"],
)
def test_a_cluster_without_a_leader_is_critical(tmp_path, labels, up, leader):
    series = {f'up{{{labels},instance="b"}}': up, f'dfs_master_leader{{{labels},instance="b"}}': leader}
    assert_firing(tmp_path, series, 'severity="critical"', [] if leader == ALWAYS else [labels])


def every_30_seconds(values, offset=0):
    return "_ " * offset + " _ _ _ _ _ ".join(values.split())


@pytest.mark.parametrize(("up", "leader"), [("1 1 1 1 1 1", "1 1 0 0 0 0"), ("1 1 0 1 1 1", "1 1 stale 0 0 0")])
def test_a_restart_of_the_leader_raises_no_alert_between_rare_scrapes(tmp_path, up, leader):
    series = {
        'up{job="dfs",instance="old"}': every_30_seconds(up),
        'dfs_master_leader{job="dfs",instance="old"}': every_30_seconds(leader),
        'up{job="dfs",instance="new"}': every_30_seconds("1 1 1 1 1 1", 5),
        'dfs_master_leader{job="dfs",instance="new"}': every_30_seconds("0 0 1 1 1 1", 5),
        'dfs_cluster_master_up{job="dfs",instance="new",master="1"}': every_30_seconds("_ _ 0 1 1 1", 5),
    }
    run_rules(tmp_path, series, {"expr": 'count_over_time(ALERTS{alertstate="firing"}[3m])', "eval_time": "3m"})


def test_maintenance_silences_only_its_own_daemon(tmp_path):
    series = {
        'dfs_cluster_chunkd_up{job="dfs",node="1"}': NEVER,
        'dfs_cluster_chunkd_maintenance{job="dfs",node="1"}': ALWAYS,
        'dfs_cluster_chunkd_up{job="dfs-b",node="1"}': NEVER,
    }
    assert_firing(tmp_path, series, 'alertname="DfsChunkdDown"', ['job="dfs-b"'])


def test_no_rule_or_panel_mixes_clusters():
    groupings = re.findall(r"\b(?:sum|min|max|avg|count|group)( by \(.*?\)| ?\()", RULES.read_text())
    assert set(groupings) == {" by (job, cluster)"}

    selectors = re.findall(r"\bdfs_\w+(.{13})", (ROOT / "deploy/grafana-dashboard.json").read_text())
    assert set(selectors) == {r"{job=\"$job\""}
