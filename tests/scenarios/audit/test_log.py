"""The audit log."""

import concurrent.futures
import json
import shutil
import threading

from harness.basics import size
from harness.calls import sync, write_synced

from .audited import identity, populate, reconfigure, records


def test_each_change_has_one_record(cluster, top):
    """Each change has one record, and a name cannot forge another."""
    forged = top / 'x\n1 admin" unlink \x1b[2J\u009b\u202e'
    write_synced(top / "file", b"data")
    (top / "file").chmod(0o600)
    (top / "file").rename(forged)
    forged.unlink()
    top.chmod(0o777)
    cluster.dfs(*identity(cluster, "builder", "--user", "1000:1000"), "mkdir", "/work/own")
    found = records(cluster, "--path", "work/", "--since", "1h")
    assert [one["op"] for one in found] == [
        "mkdir",
        "create",
        "write",
        "setattr",
        "rename",
        "unlink",
        "setattr",
        "mkdir",
    ], found
    assert found[4]["path"] == "/work/file", found
    assert found[4]["new_path"] == found[5]["path"] == f"/work/{forged.name}", found
    assert records(cluster, "--identity", "builder") == found[-1:], found
    assert (found[-1]["uid"], found[-1]["address"]) == (1000, "127.0.0.1"), found
    for options in ([], ["--json"]):
        lines = cluster.dfs("audit", "--path", "/work", *options).stdout.splitlines()
        assert len(lines) == len(found), lines
        assert all(line.isprintable() for line in lines), lines
    assert records(cluster, "--path", "/wor") == records(cluster, "--since", "2999-01-01") == []
    assert any(one["op"] == "admin" and "builder" in one["detail"] and one["identity"].startswith("admin-") for one in records(cluster))


def test_a_search_by_path_follows_renames_and_hard_links(cluster, top):
    def found(path, *options):
        return [f"{one['op']} {one['path']}" for one in records(cluster, "--path", path, *options)]

    populate(top / "drafts", 2)
    (top / "drafts/f0").rename(top / "drafts/report")
    (top / "drafts").rename(top / "final")
    (top / "link").hardlink_to(top / "final/report")
    sync(top)
    history = ["create /work/drafts/f0", "write /work/drafts/f0", "rename /work/drafts/f0", "rename /work/drafts", "link /work/link"]
    assert found("/work/final/report") == found("/work/drafts/report") == history
    assert set(history) - {"rename /work/drafts"} == set(found("/work/link"))
    assert "create /work/drafts/f1" in found("/work/final")

    # No record of this period has the name that is searched for.
    start = records(cluster)[-1]["record"] + 1
    write_synced(top / "final/report", b"new")
    assert found("/work/link", "--from", start) == found("/work/final/report", "--from", start) != []


def test_opens_are_recorded_on_request(cluster, top):
    """Only where a directory asks for that, also those that a mount serves from its cache."""
    for name in ("audited", "other"):
        populate(top / name, 1)
        (top / name / "f0").read_text()
    cluster.dfs("set", "--audit-opens", "on", "/work/audited")
    for name in ("other", "audited") * 3:
        (top / name / "f0").read_text()

    def opened():
        return [one["path"] for one in records(cluster, "--path", "/work") if one["op"] == "open"]

    cluster.wait_for("three opens are recorded", lambda: len(opened()) >= 3)
    assert opened() == ["/work/audited/f0"] * 3, opened()
    cluster.dfs("set", "--audit-opens", "off", "/work/audited")


def test_failovers_leave_no_gap(cluster, top):
    """The log and a change feed have no gaps or duplicates over failovers."""
    anchor = cluster.json("audit", "verify")["anchor"]
    done = threading.Event()
    made = ["/work"]
    cluster.spawn("feed", [f"{cluster.programs}/dfs", "audit", "--json", "--follow", "--since", "1h", "--path", "/work"])

    def work():
        while not done.wait(0.005):
            (top / str(len(made))).mkdir()
            made.append(f"/work/{len(made)}")

    def feed():
        return [json.loads(line)["path"] for line in cluster.log("feed").splitlines()]

    with concurrent.futures.ThreadPoolExecutor() as pool:
        worker = pool.submit(work)
        try:
            for _ in range(size(4, 1)):
                wanted = len(made) + 20
                cluster.wait_for("the feed advances", lambda wanted=wanted: len(feed()) > wanted)
                leader = cluster.leader()
                cluster.kill(leader)
                cluster.wait_ready()
                cluster.start(leader)
        finally:
            done.set()
        worker.result()
    cluster.wait_for("the feed is complete", lambda: made[-1] in feed())
    assert feed() == [one["path"] for one in records(cluster, "--path", "/work")] == made

    cluster.kill("feed")
    numbers = [one["record"] for one in records(cluster)]
    assert numbers == list(range(len(numbers)))
    assert records(cluster, "--from", "7")[0]["record"] == 7

    cluster.dfs("audit", "verify", "--anchor", anchor)
    cluster.refused(1, "does not match the anchor", "audit", "verify", "--anchor", anchor[:-8] + "0" * 8)


def test_the_log_is_trimmed(cluster, top):
    """The log is trimmed to its size, and the rest still verifies."""
    reconfigure(cluster, {"audit.max_size": "1MiB"})
    deep = top.joinpath(*["d" * 250] * 12)
    deep.mkdir(parents=True)
    populate(deep, 250)
    shutil.rmtree(top)
    cluster.wait_for("records expire", lambda: cluster.json("audit", "verify")["first"] > 0)
    cluster.wait_for("the log fits", lambda: 0 < cluster.metric(cluster.leader(), "dfs_cluster_audit_bytes") <= 1 << 20)
    assert "have expired" in cluster.dfs("audit", "--from", "0").stderr
