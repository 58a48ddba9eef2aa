"""Stages the package, and gives each module one cluster that this process and its child interpreters reach."""

import contextlib
import importlib.util
import os
import shutil
import sys
import tempfile
from pathlib import Path

import pytest

from harness.local import LocalCluster
from harness.python_package import open_to_all, stage

from .interpreter import Interpreter

MODULES = pytest.StashKey[Path]()
HAS_CONNECTED = pytest.StashKey[bool]()


def pytest_configure(config):
    """Before any test imports fsspec, which reads the entry points once."""
    modules = Path(tempfile.mkdtemp(prefix="dfs-python.", dir=os.environ.get("DFS_TEST_DIR", "/var/tmp")))
    config.add_cleanup(lambda: shutil.rmtree(modules))
    config.stash[MODULES] = modules

    stage(modules)
    # Another user may be unable to read the virtual environment and the checkout.
    shutil.copytree(Path(importlib.util.find_spec("fsspec").origin).parent, modules / "fsspec")
    shutil.copy(Path(__file__).with_name("children.py"), modules)
    open_to_all(modules)
    sys.path.insert(0, str(modules))


@pytest.fixture(scope="session")
def modules(pytestconfig):
    """The PYTHONPATH of a child interpreter."""
    return pytestconfig.stash[MODULES]


@pytest.fixture(scope="module")
def cluster(module_sandbox, request):
    """A module's `MASTERS` sets their number."""
    # The package's threads stay in the network namespace in which they have started.
    assert HAS_CONNECTED not in request.config.stash, "give each of these modules its own pytest process, as scripts/test does"
    request.config.stash[HAS_CONNECTED] = True

    yield LocalCluster(module_sandbox).up("--masters", getattr(request.module, "MASTERS", 1))

    # At the exit of this process they would wait for a cluster that is gone. Some have a very short timeout.
    with contextlib.suppress(TimeoutError):
        importlib.import_module("dfs._native").end_sessions()


@pytest.fixture
def fs(cluster):
    return importlib.import_module("fsspec").filesystem("dfs", skip_instance_cache=True)


@pytest.fixture
def mnt(cluster):
    """The test's own directory, on the mount."""
    directory = Path(tempfile.mkdtemp(prefix="test-", dir=cluster.top))
    directory.chmod(0o755)
    return directory


@pytest.fixture
def top(mnt):
    """The same directory, by its path in the cluster."""
    return f"/{mnt.name}"


@pytest.fixture
def umask():
    """Sets the umask until the end of the test."""
    before = os.umask(0o022)
    yield os.umask
    os.umask(before)


@pytest.fixture
def child(modules):
    """Starts a function of children.py in a new interpreter."""
    with contextlib.ExitStack() as running:
        yield lambda *arguments, **options: running.enter_context(Interpreter(modules, *arguments, **options))
