"""Which systems are compared, and in which order they take their turns."""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path

from harness.basics import PROGRAMS
from harness.sandbox import Sandbox

from .options import Options
from .systems.dfs import Installed, Local
from .systems.peers import PEERS, Ceiling
from .systems.site import Site
from .systems.system import System
from .table import BUILDS, CEILING, PROFILE_COLUMNS, Results, has_failed
from .turn import Suite, Turn

# A system's name, and the number of its round.
Slot = tuple[str, int]


def systems(options: Options) -> list[str]:
    if options.against:
        return BUILDS
    if "," in options.profile:
        return [*PROFILE_COLUMNS, *options.peers]
    return ["dfs-tls" if options.tls else "dfs", *options.peers]


def make_dfs(name: str, site: Site, options: Options) -> System:
    programs = options.against if name == "theirs" and options.against else PROGRAMS
    if options.profile == "installed":
        return Installed(site, programs)

    variables = {"DFS_MASTER_SETTINGS": options.master_settings}
    if name == "dfs-unobserved":
        settings = f"{options.master_settings}\naudit.enabled = false"
        variables = {"DFS_MASTER_SETTINGS": settings, "DFS_METRICS": "off", "DFS_SLOW_MS": "0"}

    is_production = options.profile != "same-machine" and name != "dfs-same-machine"
    flags = {"dfs-auth": [], "dfs-tls": ["--open", "--tls"], "dfs-encrypt": ["--open", "--tls"]}.get(name, ["--open"])
    if is_production:
        flags = ["--masters=3", "--tls"]
    if name == "dfs-encrypt":
        flags.append("--encrypt")

    local_reads = not (is_production or options.remote_reads)
    return Local(site, ["--no-gateway", *flags], variables, programs=programs, local_reads=local_reads)


def start(name: str, sandbox: Sandbox, options: Options, storage_machines: int = 0) -> System:
    site = Site(sandbox, name, is_spread=options.profile == "installed", storage_machines=storage_machines)
    if options.profile == "1ms":
        site.set_round_trip(1000)

    if name in PEERS:
        system = PEERS[name](site)
    elif name == CEILING and options.ceiling:
        system = Ceiling(site, options.ceiling)
    else:
        system = make_dfs(name, site, options)
    system.start()
    return system


def schedule(names: list[str], rounds: int, *, interleave: bool, needs_new_cluster: bool) -> list[list[Slot]]:
    """The turns, in groups. A group's systems are set up for it, and end with it."""
    # Each round begins with another system.
    slots = [(names[(number + place) % len(names)], number) for number in range(rounds) for place in range(len(names))]
    if interleave:
        return [slots]
    if needs_new_cluster:
        return [[slot] for slot in slots]
    return [[(name, number) for number in range(rounds)] for name in names]


def run(suite: Suite, options: Options, inputs: Path) -> Results:
    names = systems(options)
    rounds = options.rounds or suite.rounds
    results: Results = {name: [] for name in names}

    for group in schedule(names, rounds, interleave=options.interleave, needs_new_cluster=suite.needs_new_cluster):
        with Sandbox() as sandbox, logs_kept_after_error(sandbox):
            running = {name: start(name, sandbox, options, suite.storage_machines) for name in dict(group)}
            turns = [(name, Turn(options, running[name], number, inputs)) for name, number in group]

            for name, turn in turns:
                print(f"bench: round {turn.number + 1} of {rounds}: {name}", file=sys.stderr, flush=True)
                with turn.attempt("whole_round"):
                    suite.measure(turn)
                results[name].append(turn.figures)

            if any(has_failed(turn.figures) for _, turn in turns):
                print(sandbox.keep_logs(), file=sys.stderr)
    return results


@contextlib.contextmanager
def logs_kept_after_error(sandbox: Sandbox) -> Iterator[None]:
    try:
        yield
    except Exception:
        print(sandbox.keep_logs(), file=sys.stderr)
        raise
