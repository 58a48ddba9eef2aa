"""Larger programs through a mount, Samba and S3, as root and as a user. The conditions are those of `everyday`.

pip_install   installs local wheels, with a module for each file, into a new virtual environment
make          copies a C project with a source and a header for every ten files, and builds it with two jobs
git_clone     clones a local repository
git_checkout  checks out a branch that changes a third of the files and moves a tenth
smb_*         smbclient uploads, lists, downloads and removes the tree
s3_*          rclone does the same through the gateway, with an identity that acts as root or as the user

A `small` tree has 100 files, and a `large` one 3,000. A ratio above 1 means that the user waits longer than root.
"""

import itertools
from dataclasses import dataclass
from pathlib import Path

from testrunner.scenarios import SAMBA

from .. import table
from ..options import Options
from ..shell import Shell
from ..systems.dfs import Dfs
from ..systems.system import Mount
from ..turn import Suite, Turn
from . import exports, trees
from .steps import USERS, Step, make_directory, mount_of, run_steps, with_needs

TREES = ("small", "large")
FILES_PER_C_SOURCE = 10
PIP = "env/bin/python -m pip --isolated --quiet --disable-pip-version-check --no-cache-dir"
MOUNT = [
    Step(
        "pip_install",
        f'/usr/bin/python3 -m venv --without-pip --system-site-packages env; {PIP} install --no-index "$INPUTS"/wheels/*',
        'diff -r -x __pycache__ -x "*.dist-info" "$INPUTS/modules" env/lib/*/site-packages',
    ),
    Step("make", 'cp -r "$INPUTS/project" .; make -s -j2 -C project', "project/program"),
    Step("git_clone", 'git clone -q "file://$INPUTS/repository" clone', 'diff -r -x .git "$INPUTS/tree" clone'),
    Step("git_checkout", "git -C clone checkout -q next", 'diff -r -x .git "$INPUTS/next" clone', ("git_clone",), is_destructive=True),
]


def smbclient(commands: str) -> str:
    return f'smbclient -s /dev/null //127.0.0.1/share -D "$NAME" -c "prompt; recurse; {commands}"'


SMB = [
    Step("smb_put", f'cd "$INPUTS"; {smbclient("mput tree")}', 'diff -r "$INPUTS/tree" "$SHARED/tree"'),
    Step("smb_list", f"{smbclient('ls')} >listing", 'test "$(grep -c "f[0-9]*\\.txt" listing)" = $FILES', ("smb_put",)),
    Step("smb_get", smbclient("mget tree"), 'diff -r "$INPUTS/tree" tree', ("smb_put",)),
    Step("smb_remove", smbclient("deltree tree"), 'ls "$SHARED" >left; test ! -s left', ("smb_put",), is_destructive=True),
]
S3 = [
    Step("s3_put", 'rclone copy "$INPUTS/tree" s3:$NAME/tree', 'rclone check "$INPUTS/tree" s3:$NAME/tree'),
    Step("s3_list", "rclone lsf -R --files-only s3:$NAME >listing", 'test "$(wc -l <listing)" = $FILES', ("s3_put",)),
    Step("s3_get", "rclone copy s3:$NAME/tree tree", 'diff -r "$INPUTS/tree" tree', ("s3_put",)),
    Step("s3_remove", "rclone delete s3:$NAME", "rclone lsf -R --files-only s3:$NAME >left; test ! -s left", ("s3_put",), is_destructive=True),
]


def file_count(options: Options, tree: str) -> int:
    return options.amount(100, 50, 10) if tree == "small" else options.amount(3000, 500, 20)


def prepare(options: Options, inputs: Path) -> None:
    # The user clones a repository of root's.
    (inputs / "gitconfig").write_text("[safe]\ndirectory = *\n")
    for tree in TREES:
        count = file_count(options, tree)
        trees.make_tree(inputs / tree, count)
        trees.make_repository(inputs / tree, count)
        trees.make_wheels(inputs / tree, count)
        trees.make_c_project(inputs / tree, count // FILES_PER_C_SOURCE)


@dataclass
class Visit:
    """Steps of one user on one tree, in a new directory."""

    turn: Turn
    condition: str
    tree: str
    steps: list[Step]

    @property
    def name(self) -> str:
        return f"{self.condition}-{self.tree}-{self.steps[0].name.replace('_', '-')}-{self.turn.number}"

    def through_mount(self) -> None:
        mount = mount_of(self.turn, self.condition)
        self._run(make_directory(self.turn, self.condition, self.name, mount), {}, mount)

    def through_samba(self) -> None:
        mount = exports.samba(self.turn.system)
        shared = make_directory(self.turn, self.condition, f"share/{self.name}", mount)
        variables = exports.smb_variables(USERS[self.condition]) | {"SHARED": str(shared)}
        with mount.machine.entered():
            self._run(self._local_directory(), variables, None)

    def through_s3(self) -> None:
        system = self.turn.system
        if not isinstance(system, Dfs):
            return

        make_directory(self.turn, self.condition, self.name, system.mount("admin"))
        variables = exports.s3_variables(system, USERS[self.condition])
        with system.site.machine("desktop").entered():
            self._run(self._local_directory(), variables, None)

    def _local_directory(self) -> Path:
        directory = self.turn.system.site.folder(f"local/{self.name}")
        directory.chmod(0o777)
        return directory

    def _run(self, directory: Path, variables: dict[str, str], synced: Mount | None) -> None:
        variables = variables | {
            "NAME": self.name,
            "INPUTS": str(self.turn.inputs / self.tree),
            "FILES": str(file_count(self.turn.options, self.tree)),
            "HOME": str(self._local_directory()),
            "GIT_CONFIG_GLOBAL": str(self.turn.inputs / "gitconfig"),
        }
        shell = Shell(USERS[self.condition], directory, variables)
        run_steps(self.turn, shell, self.steps, f"{self.condition}.{{}}.{self.tree}", synced=synced)


WAYS = [(Visit.through_mount, MOUNT), (Visit.through_samba, SMB), (Visit.through_s3, S3)]


def measure(turn: Turn) -> None:
    for (way, steps), tree, condition in itertools.product(WAYS, TREES, USERS):
        wanted = {step.name for step in steps if turn.options.wants(f"{condition}.{step.name}.{tree}")}
        if wanted:
            way(Visit(turn, condition, tree, with_needs(steps, wanted)))


def report(results: table.Results) -> str:
    """The first system's users, and then all systems."""
    users = table.by_user(next(iter(results.values())), list(USERS))
    return f"{users}\n{table.by_system(results)}" if len(results) > 1 else users


SUITE = Suite(
    measure,
    report,
    prepare,
    packages=SAMBA | {name: name for name in ("git", "make", "rclone")} | {"cc": "gcc", "setfacl": "acl", "/usr/bin/pip3": "python3-pip"},
    rows=tuple(f"{condition}.{step.name}.{tree}" for _, steps in WAYS for step in steps for tree in TREES for condition in USERS),
)
