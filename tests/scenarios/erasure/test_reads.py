"""Encoded data: its space, and reads while chunk daemons are down."""

import itertools
import os
import shutil

import pytest

from harness.basics import size, wait_for
from harness.forms import digest


@pytest.fixture
def dead_after_s():
    """Repair must not start while the reads that decode are tested."""
    return 3600


def test_impossible_codes_are_refused(cluster):
    cluster.refused(1, "8+2 needs 10 chunk daemons", "set", "--erasure", "8+2", "/")
    for code in ("1+1", "17+1", "4+5", "4+0", "4", "four+two"):
        cluster.refused(2, "2 to 16 data", "set", "--erasure", code, "/")


def test_encoded_data_takes_one_and_a_half_times_its_size(cluster, written):
    cluster.set("-r", "--erasure", "4+2", "--after", "7d", "/data")
    assert cluster.forms("/data/0") == {"replicas"}
    cluster.set("-r", "--erasure", "4+2", "/data")
    assert cluster.forms("/data/0") == cluster.forms("/data/50") == {"4+2"}
    cluster.wait_used(1.55 * written)
    cluster.wait_for(
        "df shows it",
        lambda: (
            [(usage["form"], usage["logical_bytes"]) for usage in cluster.json("df")["forms"]]
            == [("4+2", written)]
        ),
    )
    assert cluster.status()["erasure"]["converted_bytes"] >= written
    print(
        f"{written >> 20} MiB in {len(cluster.digests)} files take {cluster.used() / written:.3f} times that"
    )


def test_a_small_read_touches_one_daemon_or_decodes_little(cluster, encoded):
    def read():
        before = {
            name: cluster.metric(name, "dfs_chunkd_read_bytes_total")
            for name in cluster.chunkds
            if name in cluster.processes
        }
        with cluster.reader() as top:
            fd = os.open(top / "data/0", os.O_RDONLY | os.O_DIRECT)
            data = os.pread(fd, 4096, 3300 << 10)
            os.close(fd)
        return data, [
            name
            for name, count in before.items()
            if cluster.metric(name, "dfs_chunkd_read_bytes_total") > count
        ]

    data, (only,) = read()
    cluster.kill(only)
    assert read()[0] == data

    decoded = sum(
        cluster.metric(name, "dfs_chunkd_decoded_bytes_total") for name in cluster.chunkds if name != only
    )
    assert 4096 <= decoded <= 256 << 10, decoded
    cluster.start(only)
    cluster.wait_ready()


def test_any_two_daemons_can_fail(cluster, encoded):
    credential = f"{cluster.home}/conf/tenant"
    copy = f"{cluster.home}/copy"
    cluster.as_admin("access", "create", "tenant", "--path", "/data", "--out", credential)
    pairs = list(itertools.combinations(cluster.chunkds, 2))[:: size(1, 20)]
    for pair in pairs:
        for name in pair:
            cluster.kill(name)
        cluster.compare()
        for name in ("0", "50"):
            cluster.dfs("--credential", credential, "get", f"/{name}", copy)
            assert digest(copy) == cluster.digests[f"data/{name}"]
        cluster.start(*pair)
        cluster.wait_ready()


def test_an_empty_daemon_does_not_replace_one_whose_fragments_are_needed(cluster, encoded):
    holders = cluster.json("stat", "--chunks", "/data/0")[0]["slices"][0]["replicas"]
    names = [name for name in cluster.chunkds if cluster.address[name] in holders][:3]
    for name in names:
        cluster.kill(name)
    data = cluster.data(names[0])
    os.rename(data, f"{data}.unmounted")
    cluster.start(names[0])
    wait_for("the empty daemon is refused", lambda: "mount its disk" in cluster.log(names[0]))

    cluster.kill(names[0])
    shutil.rmtree(data)
    os.rename(f"{data}.unmounted", data)
    cluster.start(*names)
    cluster.wait_ready()
