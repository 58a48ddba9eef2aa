"""Gives each test its own cluster, and keeps the logs of a test that fails."""

import os
import shutil
import signal
import tempfile
from pathlib import Path

import pytest

from .harness.cluster import Cluster, need

PASSED = pytest.StashKey[bool]()


def interrupt(*_):
    # A second signal must not interrupt the clean-up.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    raise KeyboardInterrupt


def pytest_configure():
    signal.signal(signal.SIGTERM, interrupt)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.when == "call":
        item.stash[PASSED] = not report.failed
    return report


def pytest_terminal_summary(terminalreporter):
    """Names the skipped tests as scripts/test expects."""
    for report in terminalreporter.stats.get("skipped", []):
        terminalreporter.write_line(f"SKIP: {report.nodeid}: {report.longrepr[2]}")


@pytest.fixture
def cluster(request):
    """A cluster that the test starts."""
    if os.geteuid() != 0 or not os.access("/dev/fuse", os.W_OK):
        pytest.skip("needs root and /dev/fuse")
    need("ip", "nft", "nsenter")
    assert os.environ.get("DFS_BIN_DIR"), "set DFS_BIN_DIR to the directory of the programs"

    work = Path(tempfile.mkdtemp(prefix="dfs-test.", dir=os.environ.get("DFS_TEST_DIR", "/var/tmp")))
    # PostgreSQL runs as its own user.
    work.chmod(0o711)
    cluster = Cluster(work.resolve())
    yield cluster

    crashes = cluster.crashes()
    cluster.close()
    if crashes or not request.node.stash.get(PASSED, False):
        kept = tempfile.mkdtemp(prefix=f"dfs-logs.{request.node.originalname}.", dir=work.parent)
        shutil.copytree(cluster.logs, kept, dirs_exist_ok=True)
        print(f"logs: {kept}")
    shutil.rmtree(work)
    assert not crashes
