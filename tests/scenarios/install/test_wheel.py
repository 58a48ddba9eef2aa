"""The Python package from a clone of HEAD, installed by the commands of the manual into fresh virtual environments."""

import os
import re
import shutil
import sys

import pytest

from harness.basics import ROOT, run
from harness.local import LocalCluster

from .shell import CACHE, sh
from .source import quickly_built_clone

pytestmark = pytest.mark.needs("cargo", "git")

COMMANDS = {
    "source": ["pip install ./python"],
    "wheel": ["scripts/package --wheel", "pip install target/package/dfs-*.whl"],
}
# The tests find the cluster by the environment.
CONFTEST = """
import pytest

@pytest.fixture
def cluster():
    pass
"""


@pytest.fixture(scope="module")
def environments(tmp_path_factory):
    """It has a virtual environment for each method. The clone is gone before they are used."""
    directory = tmp_path_factory.mktemp("environments")
    with quickly_built_clone(CACHE / "wheel") as clone:
        for method, commands in COMMANDS.items():
            run(sys.executable, "-m", "venv", directory / method)
            lines = [f". {directory}/{method}/bin/activate", *commands, f"pip install pytest=={pytest.__version__}"]
            sh("\n".join(lines), cwd=clone, seconds=1500)
    return directory


def test_these_are_the_commands_of_the_manual():
    blocks = re.findall(r"^```sh\n(.*?)^```", (ROOT / "docs/operations/python.md").read_text(), re.MULTILINE | re.DOTALL)
    assert [line.partition(" #")[0].strip() for line in "".join(blocks).splitlines()] == [*COMMANDS["source"], *COMMANDS["wheel"]]


@pytest.mark.parametrize("method", COMMANDS)
def test_the_installed_package_has_its_types_and_passes_the_abstract_tests(environments, sandbox, method):
    (package,) = (environments / method).glob("lib/python*/site-packages/dfs")
    assert {"py.typed", "_native.pyi", "_native.abi3.so"} <= set(os.listdir(package))

    LocalCluster(sandbox).up("--no-mount")
    tests = sandbox.work / "tests"
    tests.mkdir()
    (tests / "conftest.py").write_text(CONFTEST)
    shutil.copy(ROOT / "tests/scenarios/python/test_abstract.py", tests)
    run(environments / method / "bin/python", "-I", "-m", "pytest", "-q", cwd=tests, timeout=900)
