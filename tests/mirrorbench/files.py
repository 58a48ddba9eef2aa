"""Writes incompressible files."""

import os
import random

from harness.basics import MIB

FILES_PER_DIRECTORY = 100


def write_large(path, mib):
    with open(path, "wb") as file:
        for _ in range(mib):
            file.write(os.urandom(MIB))


def name_of(number):
    directory = number // FILES_PER_DIRECTORY
    return f"{directory // FILES_PER_DIRECTORY}/{directory}/{number}"


def write_tree(top, lengths):
    """Returns the sum of the lengths."""
    total = 0
    for number, length in enumerate(lengths):
        path = top / name_of(number)
        if number % FILES_PER_DIRECTORY == 0:
            path.parent.mkdir(parents=True)
        if length:
            total += path.write_bytes(os.urandom(length))
        else:
            os.mknod(path)
    return total


def mixed_lengths(count):
    """From 256 bytes to 256 KiB, evenly on a logarithmic scale: the median is 8 KiB and the mean 37 KiB."""
    chance = random.Random(1)
    return (int(2 ** chance.uniform(8, 18)) for _ in range(count))
