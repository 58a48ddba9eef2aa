"""The shell scenarios about the masters' storage, with fjall."""

import os

import pytest

from harness.basics import ROOT, run


@pytest.mark.usefixtures("sandbox")
@pytest.mark.parametrize("script", ["full_log_disk", "three_masters"])
def test_the_scenario_passes_with_fjall(script):
    settings = {"DFS_MASTER_SETTINGS": 'state_engine = "fjall"'}
    run(ROOT / f"tests/cluster/{script}.sh", env=os.environ | settings, timeout=900)
