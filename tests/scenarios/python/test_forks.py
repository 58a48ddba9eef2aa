"""A forked child has a session of its own, and leaves its parent's alone."""

import pytest

from harness.basics import size, wait_for


def sessions(cluster):
    """Those of the package. This process has none."""
    return {session["session"] for session in cluster.json("status", "--clients")["sessions"] if session["client"] == "python"}


def test_forks_beside_busy_threads(top, child):
    child("fork_beside_busy_threads", top, size(100, 12)).succeeds()


def test_a_child_reads_inherited_files_and_writes_none(cluster, top, mnt, child):
    others = sessions(cluster)
    parent = child("inherit_files", top)
    parent.expect("open")
    (own,) = sessions(cluster) - others

    parent.resume()
    parent.expect("forked")
    assert sessions(cluster) - others == {own}

    parent.resume()
    parent.succeeds()
    written = [(mnt / name).read_text() for name in ("log", "text", "unseen")]
    assert written == ["flushed buffered after", "before after", "before after"]


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_the_workers_of_a_pool_read_and_end_their_sessions(cluster, top, child, method):
    others = sessions(cluster)
    child("use_a_pool", top, method).succeeds()
    wait_for("their sessions have ended, long before they would expire", lambda: sessions(cluster) <= others, 10)


def test_a_child_is_not_in_the_transaction_of_its_parent(top, mnt, child):
    child("fork_in_a_transaction", top).succeeds()
    assert {path.name: path.read_text() for path in mnt.iterdir()} == {name: name for name in ("parent", "piped", "opened")}
