"""cargo install, and the README's steps, on a clone of HEAD."""

import os

import pytest

from harness.basics import ROOT

from .shell import CACHE, sh
from .source import quickly_built_clone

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
    with quickly_built_clone(TARGET) as clone:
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
    sh("scripts/package", cwd=clone, seconds=2400)
    assert list(clone.glob("target/package/dfs-server_*.deb"))
    assert list(clone.glob("target/package/dfs-*.whl"))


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
