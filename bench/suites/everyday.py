"""Everyday programs, as root and ordinary users meet them.

root   root, in a directory of its own, on a soft mount
home   an ordinary user, in a home that root has made on another machine
team   that user, in a setgid directory with a default ACL that root has made on another machine
other  that user, in the home, on another machine than the one that wrote its files

The tree has 1,000 files of a few KiB, and `write_files` and `save_by_rename` make 500. Each row ends with an fsync of the mount's
root, and its result is checked.
"""

from pathlib import Path

from .. import table
from ..options import Options
from ..processes import ORDINARY
from ..shell import Shell
from ..turn import Suite, Turn
from . import trees
from .steps import USERS, Step, make_directory, mount_of, run_steps, with_needs

SAVE_BY_RENAME = """python3 -c 'import os
for number in range(int(os.environ["COUNT"])):
    with open("saving", "w") as file: file.write("x" * 2000)
    os.rename("saving", f"saved{number}")'"""


def write_files(prefix: str) -> Step:
    command = f"for number in $(seq $COUNT); do echo result >{prefix}$number; done"
    return Step("write_files", command, f'test "$(cat {prefix}* | grep -cx result)" = $COUNT')


OWN = [
    Step("untar", 'tar xf "$TREE.tar" --no-same-owner', 'diff -r "$TREE" tree'),
    write_files("out"),
    Step("save_by_rename", SAVE_BY_RENAME, 'test ! -e saving; test "$(cat saved* | tr -cd x | wc -c)" = $((2000 * COUNT))'),
    Step("rsync_in", 'rsync -a "$TREE/" synced', 'diff -r "$TREE" synced'),
    Step("cp_a", "cp -a tree copy", 'diff -r -x .git "$TREE" copy', needs=("untar",)),
    Step("git_add", "cd copy; git init -q; git add -A", 'cd copy; git fsck; test "$(git ls-files | wc -l)" = $FILES', needs=("cp_a",)),
    Step("chmod_R", "chmod -R g+w synced", 'test "$(find synced -type f -perm -g+w | wc -l)" = $FILES', needs=("rsync_in",)),
    Step("rm_r", "rm -rf copy synced", "test ! -e copy; test ! -e synced", needs=("git_add", "chmod_R"), is_destructive=True),
]
OTHERS = [
    Step("rsync_unchanged", 'rsync -a "$TREE/" tree', 'left=$(rsync -ain "$TREE/" tree); test -z "$left"'),
    # It is its own check.
    Step("diff_r", 'diff -r "$TREE" tree', "true"),
    Step("cp_a", "cp -a tree copy", 'diff -r "$TREE" copy'),
    Step("cp_al", "cp -al tree linked", 'test "$(find linked -type f -links 2 | wc -l)" = $FILES'),
    write_files("more"),
    Step("rm_r", "rm -rf tree out* saved*", 'for name in tree out* saved*; do test ! -e "$name"; done', needs=("cp_al",), is_destructive=True),
]
# What `other` finds in the home.
LEFT_IN_HOME = {"untar", "write_files", "save_by_rename"}
CONDITIONS = dict.fromkeys(USERS, OWN) | {"other": OTHERS}
ROWS = {condition: [f"{condition}.{step.name}" for step in steps] for condition, steps in CONDITIONS.items()}


def file_count(options: Options) -> int:
    return options.amount(1000, 200, 12)


def prepare(options: Options, inputs: Path) -> None:
    trees.make_tree(inputs, file_count(options))


def chosen(options: Options, condition: str) -> list[Step]:
    steps = CONDITIONS[condition]
    wanted = {step.name for step in steps if options.wants(f"{condition}.{step.name}")}
    if condition == "home" and any(map(options.wants, ROWS["other"])):
        wanted |= LEFT_IN_HOME
    return with_needs(steps, wanted)


def measure(turn: Turn) -> None:
    files = file_count(turn.options)
    variables = {"TREE": str(turn.inputs / "tree"), "FILES": str(files), "COUNT": str(files // 2)}

    for condition, user in USERS.items():
        if steps := chosen(turn.options, condition):
            mount = mount_of(turn, condition)
            directory = make_directory(turn, condition, f"{condition}{turn.number}", mount)
            run_steps(turn, Shell(user, directory, variables), steps, f"{condition}.{{}}", synced=mount)

    if steps := chosen(turn.options, "other"):
        mount = mount_of(turn, "other")
        run_steps(turn, Shell(ORDINARY, mount.path / f"home{turn.number}", variables), steps, "other.{}", synced=mount)


def report(results: table.Results) -> str:
    return table.by_system(results, {f"{condition}_geomean": rows for condition, rows in ROWS.items()}, with_slowest=True)


SUITE = Suite(
    measure,
    report,
    prepare,
    packages={"rsync": "rsync", "git": "git", "setfacl": "acl", "/usr/bin/python3": "python3"},
    rows=tuple(row for rows in ROWS.values() for row in rows),
)
