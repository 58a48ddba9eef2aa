"""Gives tests their sandboxes, cleans up after SIGTERM, and keeps the logs of a test that fails."""

import os
import signal

import pytest

pytest.register_assert_rewrite("harness", "scenarios")

from harness.basics import PROGRAMS, need  # noqa: E402
from harness.sandbox import Sandbox, isolate_mounts  # noqa: E402


def interrupt(*_):
    # A second signal must not interrupt the clean-up.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    raise KeyboardInterrupt


def pytest_configure():
    signal.signal(signal.SIGTERM, interrupt)
    if os.geteuid() == 0:
        isolate_mounts()


def pytest_runtest_setup(item):
    for marker in item.iter_markers("needs"):
        need(*marker.args)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if report.failed and Sandbox.active:
        report.sections.append(("cluster logs", Sandbox.active[-1].keep_logs()))
    return report


def pytest_keyboard_interrupt():
    if Sandbox.active:
        print(f"\n{Sandbox.active[-1].keep_logs()}")


def pytest_terminal_summary(terminalreporter):
    """Names the skipped tests as scripts/test expects."""
    for report in terminalreporter.stats.get("skipped", []):
        terminalreporter.write_line(f"SKIP: {report.nodeid}: {report.longrepr[2]}")


def checked_sandbox():
    assert (PROGRAMS / "dfs").exists(), "set DFS_BIN_DIR to the directory of the programs"
    with Sandbox() as sandbox:
        yield sandbox
        panicked = [path.stem for path in sandbox.log_files() if b"panicked at" in path.read_bytes()]
        assert not panicked, sandbox.keep_logs()


@pytest.fixture
def sandbox():
    """For a cluster that one test has to itself."""
    yield from checked_sandbox()


@pytest.fixture(scope="module")
def module_sandbox():
    """For a cluster that the tests of a module share. A test that also has `sandbox` cannot reach it."""
    yield from checked_sandbox()
