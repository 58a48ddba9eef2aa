"""The time of a pass with 100 changes, in a small and a large tree. Each tree has its own two clusters."""

import itertools
import os
import random
from statistics import median

from .files import name_of, write_tree
from .mirror import Mirror

CHANGES = 100


def change(top, files, chance):
    """Changes files all over the tree, in five ways. Returns the names that it has touched."""
    chosen = []
    while len(chosen) < CHANGES:
        name = name_of(chance.randrange(files))
        if name not in chosen and (top / name).exists():
            chosen.append(name)

    touched = list(chosen)
    for name, kind in zip(chosen, itertools.cycle(["write", "create", "rename", "remove", "chown"])):
        path = top / name
        new_name = f"{name}-{chance.getrandbits(32):x}"
        match kind:
            case "write":
                path.write_bytes(os.urandom(4096))
            case "create":
                (top / new_name).write_bytes(os.urandom(4096))
                touched.append(new_name)
            case "rename":
                path.rename(top / new_name)
                touched.append(new_name)
            case "remove":
                path.unlink()
            case "chown":
                os.chown(path, path.stat().st_uid + 1, -1)
    return touched


def take_turns(trees, run_pass, rounds, chance):
    """Returns the passes of each tree."""
    passes = {mirror: [] for mirror in trees}
    for number in range(rounds):
        for mirror in reversed(trees) if number % 2 else trees:
            touched = change(mirror.top, trees[mirror], chance)
            passes[mirror].append(run_pass(mirror))
            mirror.check(touched)
    return passes.values()


def compare(few, many):
    ratios = [large / small for small, large in zip(few, many, strict=True)]
    ratio = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    return f"{median(few):.3f} s and {median(many):.3f} s; ratio {ratio}"


def measure(start, options):
    trees = {start(): files for files in (options.few, options.many)}
    for mirror, files in trees.items():
        write_tree(mirror.top, itertools.repeat(options.file_bytes, files))
        seconds = mirror.catch_up().seconds
        yield f"first pass of {files:,} files, without delay: {seconds:.1f} s, {mirror.peak_kib >> 10} MiB"

    chance = random.Random(1)
    for where, run_pass in (("over the link", Mirror.run_pass), ("without delay", Mirror.catch_up)):
        both = take_turns(trees, run_pass, options.rounds, chance)
        reported = [[done.report["seconds"] for done in passes] for passes in both]
        observed = [[done.seconds for done in passes] for passes in both]

        title = f"{CHANGES} among {options.few:,} and {options.many:,} files, {where}"
        yield f"{title}, the pass: {compare(*reported)}"
        yield f"{title}, the whole command: {compare(*observed)}"
