"""`dfs --json` prints what release 0.3.0 printed, and what docs/reference/json.md says.

tests/fixtures/json-0.3.0/ has each step's exit status, error message, layout, keys and types. After a change
to a tour, record it again: run its test with DFS_RECORD_JSON=1 and the programs of 0.3.0 in DFS_BIN_DIR.
"""

import json
import os
import re
from pathlib import Path

import pytest

from harness.basics import PROGRAMS, ROOT, poll, run
from harness.loopback import Cluster

from .json_shapes import Catalog, parse, shape_of
from .json_tours import TOURS

FIXTURES = ROOT / "tests/fixtures/json-0.3.0"
# Commands that no tour has. They must run with their ARGUMENTS, or with none.
ARGUMENTS = {"node maintenance": ["chunkd-1", "--for", "1m"], "node ok-to-stop": ["chunkd-1"]}
ARGUMENTS |= {f"get {flag}": ["/file", "copy"] for flag in ("--archive", "--dry-run")}
ARGUMENTS |= {f"put {flag}": ["file", "/file"] for flag in ("--archive", "--dry-run")}
ARGUMENTS |= {"access lock": ["locker", "--max-retention", "1d", "--max-bytes", "1GiB"]}
ARGUMENTS |= {"access import": ["identities.json"], "access set": ["locker", "--path", "/dir"]}
ARGUMENTS |= {"user add": ["ann", "--quota", "1GiB"], "user rm": ["ann"]}
SINGLE_COMMANDS = {*ARGUMENTS, "access export", "backup now", "backup status", "backup verify", "jobs", "user ls"}
# They need two clusters, so mirror/passes checks them.
MIRROR_COMMANDS = {f"mirror {name}" for name in ("promote", "run", "status", "stranded", "verify")}
# This one needs a mount, so disk_cache/reads checks it.
CHECKED_ELSEWHERE = {*MIRROR_COMMANDS, "cache warm"}
# These need several disks, so machines/disk_commands checks them.
CHECKED_ELSEWHERE |= {f"disk {name}" for name in ("add", "drain", "ls", "remove", "set", "undrain")}
# machines/limits checks these.
CHECKED_ELSEWHERE |= {f"limit {name}" for name in ("ls", "rm", "set")}
# This one does not end, so people/personal checks it.
CHECKED_ELSEWHERE |= {"watch"}
# No tour gives these a value. A tree has no targets, and the errors need a long outage of a bucket.
WITHOUT_VALUE = {"Tree.target", "Tier.error", "Conversion.error"}
# These belong to commands, flags and states that have scenarios of their own.
WITHOUT_VALUE |= {"Node.maintenance_s", "Snapshot.lock_postponed_until"}
WITHOUT_VALUE |= {"Status.last_backup", "Status.upgrade_blockers.[]"}
WITHOUT_VALUE |= {f"Usage.{key}" for key in ("uid", "user", "gid", "group")}
WITHOUT_VALUE |= {"Difference.from", "Difference.ranges", "Difference.ranges.[]"}
WITHOUT_VALUE |= {"ByteRange.offset", "ByteRange.length"}
# Keys that 0.3.0 did not print. They are compared with the reference only.
ADDED = {"Top.waits", "Master.release", "Node.release", "Session.release"}
ADDED |= {"Form.class", "Space.classes", "Usage.class"}
ADDED |= {f"Stat.{key}" for key in ("class", "strict", "cold_class", "cold_after_s", "count_reads")}
ADDED |= {"UserRates.user", *(f"Usage.{key}" for key in ("counted_bytes", "counted_files", "each_user", "default_quota"))}
WITHOUT_VALUE |= {*ADDED, "Top.waits.[]", "Space.classes.[]"}
WITHOUT_VALUE |= {f"ClassSpace.{key}" for key in ("class", "hosts", "total_bytes", "free_bytes")}
WITHOUT_VALUE |= {f"ClientWaits.{key}" for key in ("cause", "client", "host", "identity", "session")}
WITHOUT_VALUE |= {f"ClientWaits.{rate}_per_second" for rate in ("operations", "read_bytes", "written_bytes")}
WITHOUT_VALUE |= {"ClientWaits.latency_micros"}
# A missing settings file does not stop these.
IGNORE_SETTINGS = ("local", "doctor", "cluster init", "cluster join", "completions", "sync")


class Recorder:
    """Runs the commands of a tour, and keeps what is compared of each."""

    def __init__(self):
        self.cluster = None
        self.steps = []

    def use(self, cluster):
        self.cluster = cluster
        return cluster

    def __call__(self, line, *arguments, status=0, until=None, has_stable_message=True):
        """Arguments replace each {} or follow the line. With `until`, it repeats until a value meets that."""
        rest = iter(arguments)
        words = [next(rest) if word == "{}" else word for word in line.split()] + list(rest)

        # Each command also fails once, at its settings.
        if status == 0 and not line.startswith(IGNORE_SETTINGS):
            self.record(f"{line} --config missing", self.run([*words, "--config", "missing"]))

        attempts = []

        def attempt():
            done = self.run(words)
            is_expected = done.returncode == status and (not until or any(map(until, parse(done.stdout)[1])))
            attempts.append(done)
            return is_expected

        succeeded = poll(attempt) if until else attempt()
        assert succeeded, attempts[-1]
        return self.record(line, attempts[-1], has_stable_message)

    def run(self, words):
        return self.cluster.dfs("--json", *words, check=False)

    def record(self, line, done, has_stable_message=True):
        layout, values = parse(done.stdout)
        step = {"line": line, "status": done.returncode, "layout": layout, "shape": shape_of(values)}
        if done.returncode != 0 and has_stable_message:
            step["error"] = re.sub(r"127\.0\.0\.1:\d+", "ADDRESS", done.stderr.replace(os.getcwd(), "."))
        self.steps.append(step)
        return values[0] if values else None


def read_catalog():
    return Catalog(json.loads(run(PROGRAMS / "dfs", "json-schema").stdout))


def fixture_of(tour):
    return FIXTURES / f"{tour.__name__}.jsonl"


def recorded_steps(*tours):
    return [json.loads(line) for tour in tours for line in fixture_of(tour).read_text().splitlines()]


@pytest.mark.parametrize("tour", TOURS)
def test_output_is_that_of_the_release(sandbox, tour):
    sandbox.private_mounts()
    os.chdir(sandbox.work)
    Path("data.txt").write_text("the contents of a file\n")
    recorder = Recorder()
    tour(sandbox, recorder)

    if os.environ.get("DFS_RECORD_JSON"):
        fixture_of(tour).write_text("".join(json.dumps(step) + "\n" for step in recorder.steps))
        pytest.skip("recorded, not compared")

    catalog = read_catalog()
    for step, recorded in zip(recorder.steps, recorded_steps(tour), strict=True):
        for path, field in catalog.check(catalog.command_of(step["line"]), step["shape"]).items():
            # A busy machine or a full disk may add a warning.
            if field == "Status.warnings.[]" and path not in recorded["shape"]:
                del step["shape"][path]
            if field in ADDED:
                step["shape"] = {at: kind for at, kind in step["shape"].items() if not f"{at}.".startswith(f"{path}.")}
        assert step == recorded, step["line"]


def test_commands_outside_the_tours_print_what_is_documented(sandbox):
    cluster = Cluster(sandbox, settings={"authentication": "optional"}).up()
    cluster.as_admin("access", "create", "locker", "--out", sandbox.work / "locker")
    os.chdir(sandbox.work)
    (sandbox.work / "file").touch()
    cluster.as_admin("put", "file", "/file")
    cluster.as_admin("mkdir", "/dir")
    Path("identities.json").write_text(cluster.as_admin("access", "export"))

    for command in sorted(SINGLE_COMMANDS):
        _, values = parse(cluster.as_admin("--json", *command.split(), *ARGUMENTS.get(command, [])))
        assert values[0], command
        read_catalog().check(command, shape_of(values))


def test_every_command_is_recorded_with_a_success_and_a_failure():
    catalog = read_catalog()
    steps = recorded_steps(*TOURS)
    expected = catalog.commands.keys() - SINGLE_COMMANDS - CHECKED_ELSEWHERE

    assert {catalog.command_of(step["line"]) for step in steps if step["status"] == 0} == expected
    assert {catalog.command_of(step["line"]) for step in steps if step["status"] != 0} == expected


def test_every_key_is_recorded_with_a_value_and_every_list_with_an_item():
    catalog = read_catalog()
    seen = set()
    for step in recorded_steps(*TOURS):
        fields = catalog.check(catalog.command_of(step["line"]), step["shape"])
        seen |= {field for path, field in fields.items() if step["shape"][path] != "null"}

    documented = catalog.fields(catalog.commands.keys() - SINGLE_COMMANDS - CHECKED_ELSEWHERE)
    assert documented - seen == WITHOUT_VALUE
