import itertools

import pytest

from .pair import Pair, start_sites

NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def shared_sites(module_sandbox):
    sites = start_sites(module_sandbox)
    yield sites
    for site in (sites.source, sites.target):
        site.fsck(seconds=60)


@pytest.fixture
def pair(shared_sites):
    return Pair(shared_sites.source, shared_sites.target, shared_sites.credential, f"dir{next(NUMBERS)}")
