"""A plain `get` of a file that another client changes meanwhile."""

import os
import subprocess

import pytest

from harness.basics import MIB, wait_for
from harness.calls import write_synced
from harness.local import frozen
from harness.loopback import Cluster

HALF = 4 * MIB
OUTCOMES = {"rewrite": (1, True), "append": (0, False)}


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    """`/first` is only on the first chunk daemon, and `/second` only on the second."""
    cluster = Cluster(module_sandbox, chunkds=2, settings={"replicas": 1})
    cluster.start("master-1")
    for daemon, path in zip(cluster.chunkds, ("/first", "/second"), strict=True):
        cluster.start(daemon)
        cluster.wait_ready(1)
        source = cluster.home / "source"
        write_synced(source, os.urandom(HALF))
        cluster.dfs("put", source, path)
        cluster.stop(daemon)

    cluster.start(*cluster.chunkds)
    cluster.wait_ready()
    cluster.mount()
    return cluster


@pytest.fixture
def source(cluster):
    """A file whose halves are on different daemons."""
    path = cluster.place("mount") / os.urandom(4).hex()
    path.touch()
    clone(path, "first", 0)
    clone(path, "second", HALF)
    return path


def clone(path, name, offset):
    """Changes a file without a chunk daemon."""
    with path.with_name(name).open("rb") as other, path.open("r+b") as file:
        assert os.copy_file_range(other.fileno(), file.fileno(), HALF, 0, offset) == HALF


def modify(path, change):
    clone(path, "second", 0 if change == "rewrite" else 2 * HALF)


def start_get(cluster, source, target):
    config = cluster.home / "remote.toml"
    config.write_text("local_reads = false\n")
    words = [cluster.programs / "dfs", "--config", config, "get", f"/{source.name}", target]
    return subprocess.Popen(words, env=cluster.environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE)


def outcome(process):
    errors = process.communicate(timeout=60)[1]
    return process.returncode, b"changed while" in errors


@pytest.mark.parametrize("change", OUTCOMES)
def test_a_get_stores_no_file_that_is_rewritten_meanwhile(cluster, source, tmp_path, change):
    data = source.read_bytes()
    with frozen(cluster.processes["chunkd-2"].pid):
        process = start_get(cluster, source, tmp_path)
        wait_for("a block is stored", lambda: any(part.stat().st_size for part in tmp_path.iterdir()))
        modify(source, change)

    assert outcome(process) == OUTCOMES[change]
    assert [copy.read_bytes() == data for copy in tmp_path.iterdir()] == ([True] if change == "append" else [])


@pytest.mark.parametrize("change", OUTCOMES)
def test_a_get_into_a_pipe_reports_a_rewrite(cluster, source, change):
    process = start_get(cluster, source, "-")
    process.stdout.read(1)
    modify(source, change)
    assert outcome(process) == OUTCOMES[change]
