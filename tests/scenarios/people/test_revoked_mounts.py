"""The mounts of a revoked identity are no intruders."""

import json

from harness.basics import wait_for
from harness.networked import NetworkedCluster


def test_only_another_machine_raises_an_alert(sandbox):
    cluster = NetworkedCluster(sandbox)
    cluster.start()
    cluster.mount()
    [name] = [row["name"] for row in json.loads(cluster.dfs("--json", "access", "ls").stdout) if row["role"] == "machine"]
    credential = cluster.work / f"{name.removeprefix('machine-')}.credential"

    def refused_addresses():
        records = map(json.loads, cluster.dfs("--json", "audit").stdout.splitlines())
        return {record["address"] for record in records if record["op"] == "authenticate"}

    cluster.dfs("access", "revoke", name)
    own = wait_for("the mount was refused", refused_addresses)

    # The detector examines the records in order.
    assert "revoked" in cluster.dfs("--credential", credential, "ls", "/", check=False).stderr

    def alerts():
        return [(alert["rule"], alert["address"] in own) for alert in json.loads(cluster.dfs("--json", "alerts").stdout)]

    assert wait_for("an alert is raised", alerts) == [("revoked_credential", False)]
