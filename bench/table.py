"""Tables of the rounds' figures. A ratio above 1 means that the first system is better."""

import math
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

FAILED = "FAILED"
ABSENT = "-"
PROFILE_COLUMNS = ("dfs-production", "dfs-same-machine")
OTHER_FILE_SYSTEMS = ("moosefs", "glusterfs", "cephfs")
CEILING = "ceiling"
BUILDS = ["ours", "theirs"]
PAIRED_ROUNDS_MIN = 5
WRONG = "wrong"
LESS_IS_BETTER = ("s", "ms", "max-ms", "s/GiB", "us/op")
WITHOUT_RATIO = (WRONG, "%", "x", "messages", "rtt-ms", "round-trips")
# A median would hide one bad round.
COMBINE: dict[str, Callable[[list[float]], float]] = {"max-ms": max, WRONG: sum}


@dataclass(frozen=True)
class Figure:
    # None if the work failed.
    value: float | None
    unit: str = ABSENT


Round = dict[str, Figure]
# The rounds of each system, in the order of the columns.
Results = dict[str, list[Round]]
# A number, FAILED or ABSENT.
Cell = float | str


def has_failed(figures: Round) -> bool:
    return any(figure.value is None for figure in figures.values())


def units(results: Results) -> dict[str, str]:
    """The unit of each row, in the order of the work."""
    found: dict[str, str] = {}
    for rounds in results.values():
        for figures in rounds:
            found |= {name: figure.unit for name, figure in figures.items() if found.get(name, ABSENT) == ABSENT}
    return found


def combine(rounds: list[Round], name: str) -> Cell:
    """A system may lack a row altogether. But if it failed anywhere, that may be why."""
    figures = [one[name] for one in rounds if name in one]
    if not figures and not any(map(has_failed, rounds)):
        return ABSENT

    values = [figure.value for figure in figures if figure.value is not None]
    if len(values) < len(rounds):
        return FAILED
    return COMBINE.get(figures[0].unit, statistics.median)(values)


def is_success(results: Results) -> bool:
    """Wrong results of other file systems are only shown."""
    rows = units(results)
    for system, rounds in results.items():
        for name, unit in rows.items():
            cell = combine(rounds, name)
            is_wrong = unit == WRONG and cell not in (0, ABSENT) and system not in OTHER_FILE_SYSTEMS
            if cell == FAILED or is_wrong:
                return False
    return bool(rows)


def ratio(unit: str, own: Cell, others: Iterable[Cell]) -> Cell:
    """How many times better a figure is than the best of the others."""
    known = [other for other in others if not isinstance(other, str)]
    if unit in WITHOUT_RATIO or isinstance(own, str) or not known or min(own, *known) <= 0:
        return ABSENT
    return min(known) / own if unit in LESS_IS_BETTER else own / max(known)


def mean(cells: Sequence[Cell]) -> Cell:
    """The geometric mean, if every cell has a figure."""
    values = [cell for cell in cells if not isinstance(cell, str) and cell > 0]
    return statistics.geometric_mean(values) if len(values) == len(cells) else ABSENT


def comparisons(systems: list[str]) -> dict[str, tuple[str, list[str]]]:
    """For the heading of each ratio column: a system, and those that it is compared with."""
    subjects = [system for system in systems if system in PROFILE_COLUMNS]
    if subjects in ([], systems):
        subjects = systems[:1]

    peers = [system for system in systems if system not in (*subjects, CEILING)]
    ceilings = [system for system in systems if system == CEILING]
    return {
        f"{subject} / {group[0] if len(group) == 1 else 'best peer'}": (subject, group)
        for group in (peers, ceilings)
        for subject in subjects
        if group
    }


def paired(results: Results, name: str, unit: str) -> str:
    """The geometric mean of the rounds' own ratios of two builds, and its standard error."""
    pairs = zip(*(results[build] for build in BUILDS), strict=True)
    ratios = [ratio(unit, combine([ours], name), [combine([theirs], name)]) for ours, theirs in pairs]
    middle = mean(ratios)
    if isinstance(middle, str):
        return ABSENT

    error = middle * statistics.stdev(math.log(float(each)) for each in ratios) / math.sqrt(len(ratios))
    return f"{middle:.2f} ± {error:.2f}"


def figure_text(cell: Cell) -> str:
    if isinstance(cell, str):
        return cell
    return f"{cell:.0f}" if cell >= 100 else f"{cell:.3g}"


def ratio_text(cell: Cell) -> str:
    return cell if isinstance(cell, str) else f"{cell:.2f}"


def markdown(headings: list[str], rows: list[list[str]]) -> str:
    """Fills short rows."""
    lines = ["| " + " | ".join(row + [ABSENT] * (len(headings) - len(row))) + " |" for row in [headings, *rows]]
    lines.insert(1, "|" + "---|" * len(headings))
    return "\n".join(lines) + "\n"


def slowest(ratios: dict[str, Cell]) -> str:
    if any(isinstance(cell, str) for cell in ratios.values()):
        return ABSENT
    name = min(ratios, key=lambda name: float(ratios[name]))
    return f"{ratio_text(ratios[name])} ({name})"


def by_system(results: Results, means: Mapping[str, Sequence[str]] | None = None, *, with_slowest: bool = False) -> str:
    """`means` names the geometric means of groups of rows. Each appears only if all its rows were run."""
    rows = units(results)
    systems = list(results)
    cells = {system: {name: combine(rounds, name) for name in rows} for system, rounds in results.items()}
    columns = comparisons(systems)
    ratios = [
        {name: ratio(unit, cells[subject][name], [cells[other][name] for other in others]) for name, unit in rows.items()}
        for subject, others in columns.values()
    ]
    is_paired = systems == BUILDS and len(results[BUILDS[0]]) >= PAIRED_ROUNDS_MIN

    lines = []
    for name, unit in rows.items():
        line = [name, unit, *(figure_text(cells[system][name]) for system in systems)]
        line += [ratio_text(column[name]) for column in ratios]
        lines.append([*line, paired(results, name, unit)] if is_paired else line)

    for title, names in (means or {}).items():
        its_units = {rows.get(name) for name in names}
        if None in its_units or (len(its_units) > 1 and not ratios):
            continue
        line = [title, "ratio", *[ABSENT] * len(systems)]
        if len(its_units) == 1:
            line = [title, rows[names[0]], *(figure_text(mean([cells[system][name] for name in names])) for system in systems)]
        lines.append(line + [ratio_text(mean([column[name] for name in names])) for column in ratios])

    if with_slowest and rows and ratios:
        lines.append(["slowest_row", "ratio", *[ABSENT] * len(systems), *map(slowest, ratios)])
    return markdown(["work", "unit", *systems, *columns, *(["by round"] if is_paired else [])], lines)


def by_user(rounds: list[Round], conditions: Sequence[str]) -> str:
    """For rows named CONDITION.WORK: their seconds, and each as a multiple of the first condition's."""
    base, *others = conditions
    works = dict.fromkeys(name.partition(".")[2] for one in rounds for name in one if "." in name)
    ran = {name for one in rounds for name in one}

    lines = []
    for work in works:
        cells = {each: combine(rounds, f"{each}.{work}") if f"{each}.{work}" in ran else ABSENT for each in conditions}
        factors = [ratio("s", cells[base], [cells[other]]) for other in others]
        lines.append([work, *map(figure_text, cells.values()), *map(ratio_text, factors)])
    return markdown(["work", *(f"{each}, s" for each in conditions), *(f"{other} / {base}" for other in others)], lines)


def of_profile(results: Results, profile: str) -> Results:
    """Without the column of the other profile, if there are two."""
    if f"dfs-{profile}" not in results:
        return results
    return {system: rounds for system, rounds in results.items() if system == f"dfs-{profile}" or system not in PROFILE_COLUMNS}


def markers(label: str) -> tuple[str, str]:
    return f"<!-- bench-table {label}: begin -->", f"<!-- bench-table {label}: end -->"


def has_markers(document: str, label: str) -> bool:
    begin, end = markers(label)
    return document.count(begin) == document.count(end) == 1 and document.index(begin) < document.index(end)


def place(document: str, table: str, label: str) -> str:
    """Replaces what is between the marker lines."""
    begin, end = markers(label)
    return f"{document.partition(begin)[0]}{begin}\n{table}{end}{document.partition(end)[2]}"
