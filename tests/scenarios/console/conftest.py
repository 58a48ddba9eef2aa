"""The tests of a module share a cluster and a browser."""

import os

import pytest

from scenarios.gateway.site import User, start_site

from .browser import chromium, open_page


@pytest.fixture(scope="module")
def site(module_sandbox):
    return start_site(module_sandbox, chunkds=3)


@pytest.fixture
def admin(site):
    return User(site, "admin")


@pytest.fixture(scope="module")
def browser(site):
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(browser, admin):
    """Signed in as the admin."""
    with open_page(browser, admin) as page:
        yield page


@pytest.fixture
def home(site):
    """A new directory of the user 1001, in the mount."""
    home = site.top / f"home-{os.urandom(4).hex()}"
    home.mkdir()
    os.chown(home, 1001, 1001)
    return home


@pytest.fixture
def user(site, home):
    """That user, confined to that directory."""
    return User(site, home.name, "--path", f"/{home.name}", "--user", "1001:1001")
