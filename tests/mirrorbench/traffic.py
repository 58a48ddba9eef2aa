"""The bytes that cross the link, in both directions, after a change that should cost few."""

import os
import random

from harness.basics import MIB

from .files import mixed_lengths, name_of, write_large, write_tree

BLOCK = 4096
FRAGMENTED_MIB = 16
JOB_PATIENCE = 900


def measure_pass(mirror, title):
    done = mirror.run_pass()
    idle = mirror.run_pass()
    mirror.check()

    link = f"{done.link_bytes:,} bytes on the link ({idle.link_bytes:,} for a pass without changes)"
    return f"{title}: {link}, {done.report['data_bytes']:,} bytes in changed ranges"


def change_range(start, options):
    mirror = start()
    write_large(mirror.top / "image", options.file_mib)
    mirror.catch_up()

    with open(mirror.top / "image", "r+b") as file:
        # Aligned to no block or chunk.
        file.seek(options.file_mib * MIB // 2 - 12_345)
        file.write(os.urandom(MIB))
    yield measure_pass(mirror, f"1 MiB of {options.file_mib:,} MiB")


def rename_directory(start, options):
    mirror = start()
    total = write_tree(mirror.top / "old", mixed_lengths(options.tree_files))
    (mirror.top / "other").mkdir()
    mirror.catch_up()

    (mirror.top / "old").rename(mirror.top / "other/new")
    yield measure_pass(mirror, f"a directory of {options.tree_files:,} files and {total / MIB:,.0f} MiB")


def remount(source):
    """Seals the mount's chunks, and empties its caches."""
    source.stop("mount")
    source.mount()


def compact(start, options):
    """The files share their chunks with others that no snapshot holds, which are then removed."""
    mirror = start()
    source = mirror.source
    scratch = mirror.top.with_name("scratch")
    scratch.mkdir()
    source.dfs("set", "--trash", "0", "/scratch")
    write_tree(scratch, mixed_lengths(options.tree_files))

    kept = range(0, options.tree_files, 4)
    for number in kept:
        (scratch / name_of(number)).rename(mirror.top / str(number))
    remount(source)
    mirror.catch_up()

    def chunks():
        rows = source.json("stat", "--chunks", *(f"/work/{number}" for number in kept))
        return [{part["chunk"] for part in row["slices"]} for row in rows]

    def count_moved():
        source.dfs("gc", "--wait", timeout=JOB_PATIENCE)
        return sum(old != new for old, new in zip(before, chunks(), strict=True))

    before = chunks()
    source.dfs("rm", "-r", "/scratch")
    source.wait_for("most files are moved", lambda: count_moved() > 0.9 * len(kept), JOB_PATIENCE, 2)
    yield measure_pass(mirror, f"{count_moved():,} of {len(kept):,} files moved to new chunks")


def mirror_and_defragment(mirror):
    """Mirrors a fragmented file, and waits for the leader to merge it. Returns what happened."""
    source = mirror.source
    image = mirror.top / "image"
    offsets = range(0, FRAGMENTED_MIB * MIB, BLOCK)
    with open(image, "wb", buffering=0) as file:
        for count, offset in enumerate(random.Random(1).sample(offsets, len(offsets))):
            os.pwrite(file.fileno(), os.urandom(BLOCK), offset)
            if count % 64 == 0:
                os.fsync(file.fileno())

    # The leader may begin at any time, so only the snapshot tells what the mirror has seen.
    snapshot = mirror.catch_up().report["snapshot"]
    before = len(source.slices(f"/work/.snapshots/{snapshot}/image"))
    assert before > len(offsets) // 2, "the file was defragmented before the first pass"

    def count_slices():
        return len(source.slices("/work/image"))

    # Slices that a snapshot keeps are merged only once the file is read.
    remount(source)
    mirror.check()
    source.wait_for("the file is defragmented", lambda: count_slices() < before // 10, JOB_PATIENCE, 2)
    return f"{before:,} slices of {FRAGMENTED_MIB} MiB merged into {count_slices():,}"


def defragment(start, _options):
    mirror = start()
    yield measure_pass(mirror, mirror_and_defragment(mirror))

    # With a write in the same pass, the mirror must tell moved data from new data.
    mirror = start()
    merged = mirror_and_defragment(mirror)
    with open(mirror.top / "image", "r+b") as file:
        file.write(os.urandom(BLOCK))
    yield measure_pass(mirror, f"{merged}, then 4 KiB written")
