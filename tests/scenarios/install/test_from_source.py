"""cargo install, and the README's steps, on a clone of HEAD."""

import os
import tempfile
from pathlib import Path

import pytest

from harness.basics import ROOT, run

from .shell import CACHE, sh

pytestmark = pytest.mark.needs("cargo", "git")

TARGET = CACHE / "from-source"
ROLES = {main.parents[1].name.replace("cli", "") for main in ROOT.glob("*/src/main.rs")}
README = [
    "scripts/quickstart",
    "git clone -q . /mnt/dfs/project && git -C /mnt/dfs/project fsck",
    ". .dfs/cluster.env && export PATH=$PWD/target/release:$PATH",
    "dfs put -r docs / && dfs ls -l /docs",
    "diff -r docs /mnt/dfs/docs",
    "dfs status",
    "scripts/quickstart --down",
    "test ! -e /mnt/dfs/docs",
]


def with_private_mnt(commands, cwd):
    """The namespace's first process takes all others with it when it ends."""
    unshare = ["unshare", "--mount", "--propagation", "slave", "--pid", "--kill-child", "--mount-proc"]
    sh(
        "\n".join(["mount -t tmpfs none /mnt", *(f"{{ {command}; }} || exit" for command in commands)]),
        via=unshare,
        cwd=cwd,
        seconds=1500,
    )


@pytest.fixture(scope="module")
def clone():
    """Cargo may need the registry, so the builds run outside a sandbox. They share their dependencies."""
    profile = {"OPT_LEVEL": "0", "LTO": "off", "DEBUG": "false", "CODEGEN_UNITS": "16"}
    variables = {
        f"CARGO_PROFILE_{name}_{key}": value for name in ("RELEASE", "DIST") for key, value in profile.items()
    }
    variables |= {"CARGO_TARGET_DIR": str(TARGET), "AWS_LC_SYS_NO_JITTER_ENTROPY": "1"}
    # The profiles' levels for single packages override the variables, but not this flag.
    variables["RUSTFLAGS"] = "-Copt-level=0 -Cdebug-assertions=off"

    parent = os.environ.get("DFS_TEST_DIR", "/var/tmp")
    with tempfile.TemporaryDirectory(dir=parent) as work, pytest.MonkeyPatch.context() as patch:
        patch.delenv("DFS_BIN_DIR", raising=False)
        for name, value in variables.items():
            patch.setenv(name, value)

        clone = Path(work, "clone")
        run("git", "clone", "-q", ROOT, clone)
        run("cargo", "fetch", "--locked", cwd=clone)
        (clone / "target").mkdir()
        (clone / "target/release").symlink_to(TARGET / "release")
        yield clone


def install(root, command, **more):
    sh(command, seconds=1500, env=os.environ | {"CARGO_INSTALL_ROOT": str(root)}, **more)
    assert set(os.listdir(root / "bin")) == {f"dfs-{role}".strip("-") for role in ROLES}


@pytest.fixture(scope="module")
def installed(clone):
    """The directory with the installations `git` and `path`."""
    work = clone.parent
    from_git = "cargo install --locked --features programs --git URL dfs"
    install(work / "git", from_git, fill={"URL": clone.as_uri()}, cwd=work)
    install(work / "path", "cargo install --locked --features programs --path .", cwd=clone)
    return work


@pytest.fixture
def bare_sandbox(sandbox):
    """Without the programs that the other tests use."""
    os.environ["PATH"] = os.environ["PATH"].removeprefix(os.environ.pop("DFS_BIN_DIR") + ":")
    return sandbox


def test_packages_are_built_from_source(clone):
    sh("scripts/package", cwd=clone, seconds=1500)
    assert list(clone.glob("target/package/dfs-server_*.deb"))


def test_the_steps_of_the_readme_work(clone, bare_sandbox):
    with_private_mnt(README, clone)


def test_installed_programs_need_no_checkout_and_replace_each_other(clone, installed, bare_sandbox):
    moved = clone.rename(clone.with_name("moved"))
    bare_sandbox.cleanup.callback(moved.rename, clone)

    tree = moved / "master"
    take_over = f"{installed}/path/bin/dfs-mount --takeover /mnt/dfs"
    commands = [
        f"PATH={installed}/git/bin:$PATH",
        f"dfs local up && cp -a {tree} /mnt/dfs && diff -r {tree} /mnt/dfs/master",
        f"(echo before && {take_over} >&2 && echo after) >/mnt/dfs/open",
        f"dfs local down && cargo uninstall --root {installed}/git dfs && PATH={installed}/path/bin:$PATH",
        f"dfs local up && diff -r {tree} /mnt/dfs/master && grep after /mnt/dfs/open && dfs local down",
    ]
    with_private_mnt(commands, bare_sandbox.work)
