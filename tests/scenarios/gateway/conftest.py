"""The tests of a module share a cluster, and use their own buckets and directories."""

import pytest

from .site import User, start_site


@pytest.fixture(scope="module")
def site(module_sandbox):
    return start_site(module_sandbox)


@pytest.fixture
def admin(site):
    return User(site, "admin")
