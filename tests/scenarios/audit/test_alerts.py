"""Intrusion alerts."""

import os
import time

import pytest

from harness.basics import PATIENCE, run
from harness.calls import sync

from .audited import LIMIT, identity, populate, reconfigure, records


def alert(cluster, rule, seconds=PATIENCE, has_snapshot=False):
    def found():
        return [one for one in cluster.json("alerts") if one["open"] and one["rule"] == rule and (one["snapshot"] or not has_snapshot)]

    cluster.wait_for(f"a {rule} alert is open", found, seconds=seconds)
    return found()[0]


@pytest.mark.needs("git", "cargo")
def test_ordinary_work_raises_no_alert(cluster, top):
    """untar, git checkout, cargo build and removing their output raise no alert."""
    source = cluster.home / "source"
    populate(source, LIMIT * 3 // 2)
    script = """
        git init -q -b one .; git add .; git commit -qm one
        git checkout -qb two; sed -i s/c/C/ f*; git commit -qam two
        tar cf ../source.tar f*; git gc -q

        cd "$1"
        mkdir tar; tar xf "$0.tar" -C tar; tar xf "$0.tar" -C tar
        git clone -q "$0" git; git -C git checkout -q one; git -C git checkout -q two
        cargo new -q --vcs none hello; cd hello; cargo build -q --offline --target-dir target
        echo >>src/main.rs; cargo build -q --offline --target-dir target
        cd ..; rm -r hello tar git
    """
    run("sh", "-ec", script, source, top, cwd=source, timeout=300)
    sync(top.parent)
    # The detector examines the records in order, so it has seen all of those when this alert appears.
    former = identity(cluster, "former")
    cluster.as_admin("access", "revoke", "former")
    cluster.refused(1, "revoked", *former, "ls", "/")
    assert alert(cluster, "revoked_credential")["identity"] == "former"
    assert len(cluster.json("alerts")) == 1, cluster.json("alerts")


def test_denials_are_recorded_and_raise_an_alert(cluster, top):
    user = identity(cluster, "guest", "--user", "1001:1001")
    cluster.dfs(*user, "mkdir", *(f"/work/{number}" for number in range(50)), check=False)
    denied = records(cluster, "--identity", "guest")
    assert [one["path"] for one in denied if one["error"]] == [f"/work/{number}" for number in range(50)], denied
    assert alert(cluster, "denials")["identity"] == "guest"
    for command in ("audit", "alerts", "logs"):
        cluster.refused(1, "role", *user, command)


def test_failed_authentications_raise_an_alert(cluster):
    wrong = cluster.home / "wrong.key"
    wrong.write_text("0" * 64)
    for _ in range(5):
        cluster.refused(1, "signature", "audit", "--cluster-key-file", wrong)
    assert alert(cluster, "failed_authentication")["address"] == "127.0.0.1"


def test_a_mass_change_preserves_the_data(cluster, top):
    """Overwriting and renaming raises an alert, which takes a locked snapshot and pauses the trash's expiry."""
    populate(top, 4 * LIMIT)
    began = time.time()
    for file in list(top.iterdir()):
        with open(file, "r+b") as opened:
            opened.write(os.urandom(32))
        file.rename(file.with_suffix(".locked"))

    raised = alert(cluster, "mass_change", 10, has_snapshot=True)
    took = float(run("date", "-d", raised["time"], "+%s.%N").stdout) - began
    intact = [file for file in (top / ".snapshots" / raised["snapshot"]).iterdir() if not file.suffix]
    print(f"raised {took:.1f} s after the start, with {len(intact)} of {4 * LIMIT} files not renamed")
    assert cluster.metric(cluster.leader(), 'dfs_cluster_open_alerts{rule="mass_change"}') == 1
    assert "mass_change" in cluster.dfs("logs").stdout
    cluster.refused(1, "locked", "snapshot", "rm", "/work", raised["snapshot"])

    cluster.dfs("set", "--trash", "1s", "/work")
    cluster.dfs("rm", "/work/f0.locked")
    reconfigure(cluster, {"audit.make_read_only": True, "audit.new_file_s": 0})
    # Three times as long as the entry would stay without the alert.
    time.sleep(3)
    assert alert(cluster, "mass_change") == raised
    assert cluster.json("trash", "ls", "/work")

    cluster.dfs("alerts", "clear", str(raised["id"]), "--delete-snapshot")
    cluster.wait_for(
        "both are gone",
        lambda: cluster.json("trash", "ls", "/work") == cluster.json("snapshot", "ls", "/work") == [],
    )


def test_an_alert_can_make_an_identity_read_only(cluster, top):
    """Removing old files raises an alert, which can make the identity read-only until it is cleared."""
    reconfigure(cluster, {"audit.make_read_only": True, "audit.new_file_s": 0})
    populate(top, LIMIT)
    machine = identity(cluster, "machine")
    cluster.dfs(*machine, "rm", "-r", "/work", check=False)
    raised = alert(cluster, "mass_change")
    assert raised["read_only"], raised
    assert raised["identity"] == "machine", raised
    cluster.refused(1, "read-only", *machine, "mkdir", "/refused")

    cluster.dfs(*machine, "ls", "/")
    (top.parent / "others-write").mkdir()
    cluster.dfs("alerts", "clear", str(raised["id"]))
    cluster.dfs(*machine, "mkdir", "/allowed")


def test_an_admin_that_acts_like_the_csi_controller_raises_an_alert(cluster, top):
    reconfigure(cluster, {"audit.new_file_s": 0})
    for name in ("deleting", "volumes"):
        (top / name).mkdir()
    populate(top / "volumes/marked", LIMIT)

    driver = identity(cluster, "csi-controller", "--admin")
    cluster.dfs(*driver, "append", "-", "/work/deleting/marked", input="")
    cluster.dfs(*driver, "rm", "-r", "/work/volumes/marked")
    assert alert(cluster, "mass_change")["identity"] == "csi-controller"
