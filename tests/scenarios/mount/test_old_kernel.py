"""A cluster with two mounts on Debian 12's kernel, Linux 6.1. One boot runs all selected steps.

DFS_TEST_KERNEL      a Debian kernel package to boot instead (not the cloud flavour, which lacks 9p)
DFS_MOUNT_OPTIONS    further options for both mounts, as for dfs-mount -o
DFS_GUEST_STEPS      some keys of PASSED_MIN (all)
DFS_COHERENCE_TESTS  some classes or tests of coherence.py, as in Truth.test_random_rounds (all)
DFS_ROUNDS, DFS_SECONDS, DFS_SEED  for coherence.py (100, 2, 1)
"""

import os
import re
import tempfile
from pathlib import Path

import pytest

from harness.basics import ROOT

from .virtual_machine import run_guest

GUEST_DEFAULTS = {
    "DFS_MOUNT_OPTIONS": "",
    "DFS_COHERENCE_TESTS": "",
    "DFS_ROUNDS": "100",
    "DFS_SECONDS": "2",
    "DFS_SEED": "1",
}


def count_coherence_tests():
    selected = os.environ.get("DFS_COHERENCE_TESTS", "").split()
    return len(selected) or (ROOT / "tests/cluster/coherence.py").read_text().count("\n    def test_")


# The limits for pjdfstest are those of tests/posix/pjdfstest.sh.
PASSED_MIN = {
    "pjdfstest": 300,
    "coherence": count_coherence_tests(),
    "handoff": 1,
    "mount_points": 1,
    "takeover": 3,
    "crashes": 3,
    "direct_io": 6,
    "round_trips": 1,
    "sizes": 3,
}
SKIPPED_MAX = {"pjdfstest": 15}
STEPS = os.environ.get("DFS_GUEST_STEPS", "").split() or list(PASSED_MIN)


@pytest.fixture(scope="module")
def guest_output(request):
    steps = [item.callspec.params["step"] for item in request.session.items if item.path == request.path]
    assert set(steps) <= set(PASSED_MIN), "DFS_GUEST_STEPS names an unknown step"
    tools = ["pjdfstest"] if "pjdfstest" in steps else []
    variables = {name: os.environ.get(name) or default for name, default in GUEST_DEFAULTS.items()}
    variables["DFS_GUEST_STEPS"] = " ".join(steps)

    # It has no sandbox, because the kernel may have to be downloaded.
    with tempfile.TemporaryDirectory(
        prefix="dfs-test.", dir=os.environ.get("DFS_TEST_DIR", "/var/tmp")
    ) as work:
        output = run_guest(Path(work).resolve(), tools, variables)

    yield output
    assert "EXIT 0" in output.splitlines(), "the guest did not finish cleanly"


@pytest.mark.parametrize("step", STEPS)
def test_the_guest_passes(guest_output, step):
    pattern = rf"(?m)^RESULT {step}: (\d+) passed, (\d+) failed, (\d+) skipped, status (\d+)$"
    results = re.findall(pattern, guest_output)
    assert len(results) == 1

    passed, failed, skipped, status = map(int, results[0])
    assert failed == 0
    assert status == 0
    assert passed >= PASSED_MIN[step]
    assert skipped <= SKIPPED_MAX.get(step, 0)
