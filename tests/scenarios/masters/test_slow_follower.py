"""A follower behind a slow link catches up, and little is sent twice."""

import os
import sys
from pathlib import Path

from harness.basics import size
from harness.calls import sync
from harness.samples import files_below

from .group import Group

MBIT_PER_SECOND = 5
ROUND_TRIP_MS = 250
PORT_BEHIND_LINK = 7150
ATTRIBUTE_BYTES = 40_000
# The full size is more than the socket buffers hold.
ATTRIBUTES = size(500, 60)
BACKLOG_BYTES = ATTRIBUTES * ATTRIBUTE_BYTES
TRANSFER_SECONDS = BACKLOG_BYTES / (MBIT_PER_SECOND * 125_000)


def snapshots(group, name):
    return [path for path in files_below(group.data(name) / "snapshots") if path.suffix == ".snapshot"]


def write_backlog(top):
    directories = [top / str(number) for number in range(ATTRIBUTES)]
    for directory in directories:
        directory.mkdir()

    for directory in directories:
        os.setxattr(directory, "user.a", os.urandom(ATTRIBUTE_BYTES))
        sync(directory)


def write_until_log_is_purged(group, top):
    """Ends when the leader has two snapshots, and one of them holds the backlog."""
    leader = group.leader()
    for number in range(50_000):
        (top / f"more{number}").mkdir()
        try:
            sizes = [path.stat().st_size for path in snapshots(group, leader)]
        except FileNotFoundError:
            continue
        if len(sizes) == 2 and max(sizes) >= BACKLOG_BYTES:
            return
    raise AssertionError("the leader takes no snapshot of the backlog")


def catch_up_over_slow_link(group, follower):
    address = group.address[follower]
    counter = group.home / "sent"
    relay = Path(__file__).with_name("slow_link.py")
    arguments = [address.partition(":")[2], PORT_BEHIND_LINK, MBIT_PER_SECOND, ROUND_TRIP_MS, counter]
    group.spawn("link", [sys.executable, relay, *map(str, arguments)])
    group.wait_for("the link listens", counter.exists)

    group.configure(follower, {"listen": f"127.0.0.1:{PORT_BEHIND_LINK}", "advertise": address})
    group.start(follower)
    group.wait_for("the follower has caught up", group.logs_match, 30 + 3 * TRANSFER_SECONDS)

    sent = int(counter.read_text())
    print(f"{sent} bytes sent for a backlog of {BACKLOG_BYTES}")
    assert sent >= 0.9 * BACKLOG_BYTES, "the data did not pass the link"
    assert sent <= 1.5 * BACKLOG_BYTES, "much was sent twice"


def test_a_follower_catches_up_by_the_log(sandbox):
    group = Group(sandbox).up()
    follower = group.follower()
    group.kill(follower)
    write_backlog(group.mount(options="dirsync"))
    group.stop("mount")

    catch_up_over_slow_link(group, follower)
    assert snapshots(group, follower) == []


def test_a_follower_catches_up_by_a_snapshot(sandbox):
    group = Group(sandbox, {"snapshot_every": 100}).up()
    follower = group.follower()
    group.kill(follower)
    top = group.mount(options="dirsync")
    write_backlog(top)
    write_until_log_is_purged(group, top)
    group.stop("mount")

    catch_up_over_slow_link(group, follower)
    assert snapshots(group, follower)
