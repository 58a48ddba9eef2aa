"""The files that workloads copy, unpack, install and compile. All but the source tree are the same in every run."""

import os
import random
import shutil
import zipfile
from pathlib import Path

from ..options import Options
from ..processes import ORDINARY, ROOT, Failure
from ..shell import Shell

MODULES_PER_WHEEL = 250
MAKEFILE = """\
program: main.o libparts.a
\t$(CC) -o $@ $^
libparts.a: $(patsubst %.c,%.o,$(wildcard parts/*.c))
\t$(AR) rcs $@ $^
CFLAGS = -MMD -I.
"""


def texts(count: int, seed: int = 2) -> dict[str, str]:
    """Files of a few KiB, and some large ones, with ten in a directory."""
    draw = random.Random(seed)
    sizes = (min(int(draw.lognormvariate(7.3, 1.2)), 100_000) for _ in range(count))
    return {f"p{number // 100}/d{number // 10}/f{number}.txt": draw.randbytes(size).hex() for number, size in enumerate(sizes)}


def write(top: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(text)


def make_tree(directory: Path, count: int) -> None:
    """`tree`, which the ordinary user owns, and `tree.tar`."""
    write(directory / "tree", texts(count))
    Shell(ROOT, directory)(f"chown -R {ORDINARY.id}:{ORDINARY.id} tree; tar cf tree.tar tree")


def make_repository(directory: Path, count: int) -> None:
    """`repository`, whose branch `main` has `tree`. Its branch `next` has `next`: a third changed, and a tenth moved."""
    files = list(texts(count).items())
    changed = {name: text[::-1] for name, text in files[::3]}
    moved = {name for name, _ in files[1::10]}
    write(directory / "next", {f"moved/{name}" if name in moved else name: changed.get(name, text) for name, text in files})

    git = "git -c user.name=bench -c user.email=bench@example.net --git-dir=repository"
    Shell(ROOT, directory)(
        f"""git init -q --bare -b main repository
        {git} --work-tree=tree add -A; {git} --work-tree=tree commit -qm main
        {git} branch next; {git} symbolic-ref HEAD refs/heads/next
        {git} --work-tree=next add -A; {git} --work-tree=next commit -qm next
        {git} symbolic-ref HEAD refs/heads/main; {git} repack -adq"""
    )


def make_wheels(directory: Path, count: int) -> None:
    """`wheels`, and their modules in `modules`."""
    (directory / "wheels").mkdir()
    sources = list(texts(count).items())
    for first in range(0, count, MODULES_PER_WHEEL):
        package = f"package{first}"
        modules = {f"{package}/{name[:-4]}.py": f'TEXT = "{text}"\n' for name, text in sources[first : first + MODULES_PER_WHEEL]}
        write(directory / "modules", modules)

        info = f"{package}-1.0.dist-info"
        members = modules | {
            f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {package}\nVersion: 1.0\n",
            f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        }
        members[f"{info}/RECORD"] = "".join(f"{name},,\n" for name in [*members, f"{info}/RECORD"])
        with zipfile.ZipFile(directory / f"wheels/{package}-1.0-py3-none-any.whl", "w", zipfile.ZIP_DEFLATED) as wheel:
            for name, text in members.items():
                wheel.writestr(name, text)


def make_c_project(directory: Path, count: int) -> None:
    """`project`, with so many sources and headers. Its program exits with 0 if it has all of them."""
    files = {"Makefile": MAKEFILE, "all.h": "".join(f'#include "parts/p{number}.h"\n' for number in range(count))}
    for number in range(count):
        includes = "".join(f'#include "parts/p{other}.h"\n' for other in range(max(number - 9, 0), number + 1))
        files[f"parts/p{number}.h"] = f"int part{number}(void);\n"
        files[f"parts/p{number}.c"] = f"{includes}int part{number}(void) {{ return {number}; }}\n"

    calls = " + ".join(f"part{number}()" for number in range(count))
    files["main.c"] = f'#include "all.h"\nint main(void) {{ return {calls} != {sum(range(count))}; }}\n'
    write(directory / "project", files)


def make_source_archive(options: Options, archive: Path) -> None:
    """Real sources: BENCH_TREE, or else 5,000 files of the crates that cargo has unpacked."""
    if options.tree:
        shutil.copyfile(options.tree, archive)
        return

    cargo = Path(os.environ.get("CARGO_HOME") or Path(os.environ["HOME"], ".cargo"))
    registry = min(cargo.glob("registry/src/*"), default=None)
    if not registry:
        raise Failure("cargo has unpacked no crates: run `cargo fetch`, or set BENCH_TREE")

    crates = "find . -type f -size -400k -not -path './windows*' -not -path './*-sys-*' | sort"
    tar = 'tar --mtime=@0 --owner=0 --group=0 --numeric-owner -cf "$ARCHIVE" -T -'
    Shell(ROOT, registry, {"ARCHIVE": str(archive)})(f"{crates} | sed -n 1,{options.amount(5000, 5000, 30)}p | {tar}")
