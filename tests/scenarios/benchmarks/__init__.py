"""The benchmarks run, in their smallest size. No test asserts a time."""

from harness.basics import ROOT, run


def bench(*arguments, **more):
    return run(ROOT / "scripts/bench", *arguments, timeout=900, **more)


def first_figures(table):
    """The first system's cell, by the name of the row."""
    rows = [line.strip("| ").split(" | ") for line in table.splitlines()[2:]]
    return {name: figure for name, _unit, figure, *_ in rows}
