"""Data that earlier releases stored opens whole: from the data directories, a backup file and a bucket."""

import pytest

from harness.basics import ROOT

from .stored_data import Fixture, checks

ARCHIVES = sorted((ROOT / "tests/fixtures").glob("*.tar.xz"))
CASES = [
    pytest.param(archive, check, id=f"{archive.name.removesuffix('.tar.xz')}-{check.__name__}")
    for archive in ARCHIVES
    for check in checks(archive)
]


@pytest.mark.needs("xz")
@pytest.mark.parametrize(("archive", "check"), CASES)
def test_stored_data_is_whole(sandbox, archive, check):
    check(Fixture(sandbox, archive))
