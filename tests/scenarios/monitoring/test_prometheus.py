"""A real Prometheus with the rules and the dashboard of deploy/."""

import json
import os
import re
import shutil
import time
import urllib.parse

import pytest

from harness.basics import ROOT, fetch, poll, run
from harness.calls import write_synced
from harness.loopback import Cluster

pytestmark = pytest.mark.needs("prometheus", "promtool")

RULES = ROOT / "deploy/prometheus-alerts.yml"
PROMETHEUS = "127.0.0.1:9090"


def query(expression):
    expression = expression.replace("$job", "dfs").replace("$__rate_interval", "1m")
    status, text = fetch(f"http://{PROMETHEUS}/api/v1/query?{urllib.parse.urlencode({'query': expression})}")
    assert status == 200, (expression, text)
    return [series for series in json.loads(text)["data"]["result"] if series["value"][1] != "NaN"]


def firing():
    return {series["metric"]["alertname"] for series in query('ALERTS{alertstate="firing"}')}


def promtool(*arguments, **more):
    result = run("promtool", "check", *arguments, check=False, **more)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.fixture
def cluster(sandbox):
    cluster = Cluster(sandbox, 3, 3, {"authentication": "optional"})
    cluster.up()
    cluster.mount("writer")
    cluster.mount("reader")
    cluster.dfs("quota", "set", "/", "--bytes", "1TiB")

    config = cluster.home / "prometheus.yml"
    targets = [f"127.0.0.1:{port}" for port in cluster.metrics_ports.values()]
    config.write_text(
        re.sub(r"targets: .*", f"targets: {targets}", (ROOT / "deploy/prometheus.yml").read_text())
    )
    shutil.copy(RULES, cluster.home)
    promtool("config", config)
    options = [
        f"--config.file={config}",
        f"--storage.tsdb.path={cluster.home}/tsdb",
        f"--web.listen-address={PROMETHEUS}",
    ]
    cluster.spawn("prometheus", ["prometheus", *options])
    cluster.wait_for("Prometheus is ready", lambda: fetch(f"http://{PROMETHEUS}/-/ready")[0] == 200)
    cluster.wait_for("every target is scraped", lambda: len(query("up == 1")) == len(targets))
    return cluster


def test_the_dashboard_and_the_rules_have_data_and_no_alert_fires(cluster):
    panels = json.loads((ROOT / "deploy/grafana-dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", [])]

    def without_data():
        write_synced(cluster.place("writer") / "file", os.urandom(100_000))
        (cluster.place("reader") / "file").read_bytes()
        # The tests of tiers and mirrors check their metrics.
        return [
            one
            for one in queries + re.findall(r"dfs_(?!cluster_tier_|cluster_mirror_)\w+", RULES.read_text())
            if not query(one)
        ]

    assert queries, without_data()
    assert poll(lambda: not without_data(), interval=2), without_data()
    for name in cluster.metrics_ports:
        status, text = cluster.get(name)
        assert status == 200, text
        promtool("metrics", input=text)
    assert not firing()


def test_every_alert_is_documented():
    documented = re.findall(
        r"^\| `(Dfs\w+)`", (ROOT / "docs/operations/troubleshooting.md").read_text(), re.MULTILINE
    )
    assert documented == re.findall(r"alert: (\w+)", RULES.read_text())


def test_alerts_fire_within_30_seconds_of_a_kill(cluster):
    assert not firing()
    for name, alert in (("chunkd-1", "DfsChunkdDown"), (cluster.leader(), "DfsMasterDown")):
        began = time.monotonic()
        cluster.kill(name)
        cluster.wait_for(f"{alert} fires", lambda alert=alert: alert in firing(), seconds=30)
        print(f"{alert} fires {time.monotonic() - began:.0f} s after the kill")
