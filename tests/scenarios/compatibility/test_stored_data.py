"""Data that earlier releases stored opens whole: from the data directories, a backup file and a bucket."""

import pytest

from harness.basics import ROOT, size

from .stored_data import Fixture, checks, open_directories

ARCHIVES = sorted((ROOT / "tests/fixtures").glob("*.tar.xz"))
CASES = [
    pytest.param(archive, check, id=f"{archive.name.removesuffix('.tar.xz')}-{check.__name__}") for archive in ARCHIVES for check in checks(archive)
]
# The state engine of each master.
FJALL = "fjall-fjall-fjall"
MIXED = "fjall-sled-fjall"
ENGINE_CASES = size(
    [pytest.param(*case.values, FJALL, id=f"{case.id}-fjall") for case in CASES],
    [pytest.param(*CASES[1].values, FJALL, id=f"{CASES[1].id}-fjall")],
) + [pytest.param(archive, open_directories, MIXED, id=f"{archive.name.removesuffix('.tar.xz')}-mixed") for archive in size(ARCHIVES, ARCHIVES[:1])]


class FixtureWithEngines(Fixture):
    def __init__(self, sandbox, archive, engines):
        super().__init__(sandbox, archive)
        self.engines = engines.split("-")

    def cluster(self, masters):
        cluster = super().cluster(masters)
        for name, engine in zip(cluster.masters, self.engines, strict=False):
            cluster.configure(name, {"state_engine": engine})
        return cluster


@pytest.mark.needs("xz")
@pytest.mark.parametrize(("archive", "check"), CASES)
def test_stored_data_is_whole(sandbox, archive, check):
    check(Fixture(sandbox, archive))


@pytest.mark.needs("xz")
@pytest.mark.parametrize(("archive", "check", "engines"), ENGINE_CASES)
def test_stored_data_is_whole_with_fjall(sandbox, archive, check, engines):
    check(FixtureWithEngines(sandbox, archive, engines))
