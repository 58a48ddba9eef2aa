"""The share of the link that a first pass fills, from the command's start to its end.

Headers take 66 of each frame's 1,514 bytes, so file data can fill at most 95.6 %.
"""

from harness.basics import MIB
from harness.link import BITS_PER_SECOND

from .files import mixed_lengths, write_large, write_tree

LARGE_FILES = 4


def measure_pass(mirror, files, total):
    done = mirror.run_pass()
    assert done.bytes_to_target >= total, "the data did not cross the link"
    mirror.check()

    capacity = done.seconds * BITS_PER_SECOND / 8
    shares = f"file data fills {total / capacity:.1%}, all traffic {done.bytes_to_target / capacity:.1%}"
    return f"{files:,} files, {total / MIB:,.0f} MiB in {done.seconds:.1f} s: {shares}"


def large_files(start, options):
    mirror = start()
    mib = options.large_mib // LARGE_FILES
    for number in range(LARGE_FILES):
        write_large(mirror.top / str(number), mib)
    yield measure_pass(mirror, LARGE_FILES, LARGE_FILES * mib * MIB)


def small_files(start, options):
    mirror = start()
    total = write_tree(mirror.top, mixed_lengths(options.tree_files))
    yield measure_pass(mirror, options.tree_files, total)
