"""The default suite of scripts/bench."""

import os
import shutil

import pytest

from harness.basics import run

from . import bench, first_figures

pytestmark = pytest.mark.needs("rsync", "git", "setfacl")
CONDITIONS = ("root", "home", "team", "other")


def test_every_row_has_a_result(sandbox):
    document = sandbox.work / "page.md"
    begin, end = (f"<!-- bench-table everyday: {mark} -->\n" for mark in ("begin", "end"))
    document.write_text(f"before\n{begin}old\n{end}after\n")

    table = bench("--tiny", "--rounds", 1, document).stdout

    rows = bench("--list").stdout.split()
    assert len(rows) == 30
    figures = first_figures(table)
    assert list(figures) == [*rows, *(f"{condition}_geomean" for condition in CONDITIONS)]
    assert all(float(figure) > 0 for figure in figures.values())
    assert document.read_text() == f"before\n{begin}{table}{end}after\n"


def test_a_wrong_result_fails_its_row_and_the_run(sandbox):
    # Only this test sees the rsync that succeeds and copies nothing.
    sandbox.private_mounts()
    faulty = sandbox.work / "rsync"
    faulty.write_text("#!/bin/sh\nmkdir synced\n")
    faulty.chmod(0o755)
    run("mount", "--bind", faulty, shutil.which("rsync"))

    # It keeps the logs of a run that fails.
    environment = os.environ | {"DFS_TEST_DIR": str(sandbox.work)}
    done = bench("--tiny", "--rounds", 1, "--rows", "team.rsync_in,team.cp_a", check=False, env=environment)

    assert done.returncode == 1, done
    figures = first_figures(done.stdout)
    assert figures.keys() == {"team.rsync_in", "team.cp_a"}
    assert figures["team.rsync_in"] == "FAILED"
    assert float(figures["team.cp_a"]) > 0
