"""The tests of a module share a cluster, and use their own buckets and directories."""

import pytest

from .site import Bucket, User, start_site


@pytest.fixture(scope="module")
def site(module_sandbox):
    return start_site(module_sandbox)


@pytest.fixture
def admin(site):
    return User(site, "admin")


@pytest.fixture
def bucket(admin):
    return Bucket(admin)


@pytest.fixture(scope="module")
def ann(site):
    """A user who may create buckets."""
    site.top.chmod(0o1777)
    return User(site, "ann", "--user", "1001:2000")


@pytest.fixture(scope="module")
def ben(site):
    """Another member of that user's group."""
    return User(site, "ben", "--user", "1002:2000")
