"""The settings of an audited cluster, and ways to fill and read its log."""

import json

from harness.basics import size
from harness.calls import sync

# The gate scales the rule and its workloads down by five.
LIMIT = size(500, 100)
SETTINGS = {"replicas": 1, "authentication": "optional"} | (size({}, {"audit.mass_change_files": LIMIT}))


def records(cluster, *options):
    return [json.loads(line) for line in cluster.dfs("audit", "--json", *options).stdout.splitlines()]


def identity(cluster, name, *options):
    """The options that make dfs use a new identity."""
    path = f"{cluster.home}/conf/{name}.credential"
    cluster.as_admin("access", "create", name, *options, "--out", path)
    return "--credential", path


def populate(top, count):
    top.mkdir(exist_ok=True)
    for number in range(count):
        (top / f"f{number}").write_text(f"contents {number}")
    sync(top.parent)


def reconfigure(cluster, settings):
    for name in cluster.masters:
        cluster.kill(name)
        cluster.configure(name, settings)
    cluster.start(*cluster.masters)
    cluster.wait_ready()
