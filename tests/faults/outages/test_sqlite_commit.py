"""A cut before each system call of an SQLite commit: one database for each call, all under the same cut."""

import signal
import sqlite3
from pathlib import Path

import pytest

from harness.basics import is_stopped, need, wait_for
from harness.calls import sync
from harness.faults import cut
from namespaces import run

from .sqlite_calls import INSERT, close, commit, create, execute, journal


def stop_at_each_call(mount):
    """Returns a process for each call, stopped before it, by the name of its database."""
    shim = str(mount.cluster.work / "stop_at_call.so")
    run("cc", "-shared", "-fPIC", "-o", shim, Path(__file__).with_name("stop_at_call.c"), "-ldl")
    tracer = mount.actor(LD_PRELOAD=shim)
    tracer(create, "trace")
    trace = [call.removesuffix("64") for call in tracer(commit, "trace", -1)]
    assert {"fcntl", "open", "pwrite", "unlink"} <= set(trace)
    assert {"fsync", "fdatasync"} & set(trace)

    writers = {f"{step}-{call}": mount.actor(LD_PRELOAD=shim) for step, call in enumerate(trace)}
    for name, writer in writers.items():
        writer(create, name)
    for step, (name, writer) in enumerate(writers.items()):
        writer.begin(commit, name, step)
    pids = [writer.process.pid for writer in writers.values()]
    wait_for("every writer has stopped", lambda: all(map(is_stopped, pids)), interval=0.02)
    return writers


def resume(writers):
    # Those that have the least left to do go first, before the mount notices a cut.
    for writer in reversed(writers.values()):
        writer.process.send_signal(signal.SIGCONT)


def violations(name, other, returned, live_journal, acknowledged):
    if other(journal, name) != live_journal:
        yield "the live journal was changed or removed" if live_journal else "a stale journal appeared"
    if live_journal:
        other(execute, name, "commit")
    other(close, name)

    expected = {"early", "other"}
    expected |= {"live"} if live_journal else set()
    expected |= {"cut"} if acknowledged else set()
    for reader in (other, returned):
        if lost := expected - set(reader(execute, name, "select who from orders")):
            yield f"lost commits: {lost}"
        if (damage := reader(execute, name, "pragma integrity_check")) != ["ok"]:
            yield f"damaged: {damage}"
    returned(execute, name, INSERT, "again")


@pytest.mark.parametrize("other_is", ["idle", "in_transaction"])
@pytest.mark.parametrize("goes_on", ["during_cut", "after_cut"])
def test_a_cut_at_each_step_of_a_commit(cluster, goes_on, other_is):
    need("cc")
    cluster.start()
    mount = cluster.mount()
    other = cluster.mount().actor()
    writers = stop_at_each_call(mount)

    live_journals = {}
    with cut(mount):
        if goes_on == "during_cut":
            resume(writers)
        mount.wait_expired()
        for name in writers:
            other(execute, name, INSERT, "other")
            if other_is == "in_transaction":
                other(execute, name, "begin immediate")
                other(execute, name, INSERT, "live")
                live_journals[name] = other(journal, name)
                assert live_journals[name]
    mount.wait_reconnected()

    resume(writers)
    acknowledged = [name for name, writer in writers.items() if writer.result()]
    print(f"{len(writers)} steps; the commit succeeded after a cut before {acknowledged}")
    # Whatever the mount still buffers takes effect now, or is refused.
    returned = mount.actor()
    returned.error_of(sync, ".")

    found = []
    for name in writers:
        try:
            for violation in violations(name, other, returned, live_journals.get(name), name in acknowledged):
                found.append(f"{name}: {violation}")
        except (sqlite3.Error, OSError) as error:
            found.append(f"{name}: {error}")
    assert len(found) == 0, "\n".join(dict.fromkeys(found))
    assert len(acknowledged) < len(writers), "no writer lost its lock"
