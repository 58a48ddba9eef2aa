"""The checks of test_programs.py find the damage that they look for. These tests use a local directory."""

import shutil
import time

import pytest

from . import record
from .programs import ClosedFiles, Git, JobQueue, LockFile, SharedLog, Sqlite, SqliteWal
from .programs.program import double_winners
from .schedule import LANES, plan


@pytest.mark.parametrize("kind", [Sqlite, SqliteWal, Git, JobQueue, SharedLog, LockFile, ClosedFiles])
def test_a_rollback_is_a_loss(tmp_path, kind):
    program = kind(tmp_path / "data", tmp_path / "writer.record")
    program.directory.mkdir()
    program.prepare()
    program.step()
    shutil.copytree(program.directory, tmp_path / "earlier")
    program.step()
    events = record.read(program.record.path)
    assert list(program.check(events)) == []

    program.directory = tmp_path / "earlier"
    assert any(violation.startswith("lost:") for violation in program.check(events))


def test_only_a_kill_before_the_sync_excuses_a_double_winner(tmp_path):
    recorder = record.Recorder(tmp_path / "writer.record")
    recorder.add("won", "job")
    recorder.synced()
    recorder.add("won", "job")
    assert list(double_winners(record.read(recorder.path)))
    assert not list(double_winners(record.read(recorder.path, killed_at=time.monotonic())))

    recorder.synced()
    assert list(double_winners(record.read(recorder.path, killed_at=time.monotonic())))


@pytest.mark.parametrize("duration", [1, 120, 3600])
def test_a_schedule_is_repeatable_and_has_every_fault(duration):
    for lane, kinds in LANES.items():
        for seed in range(20):
            faults = plan(seed, lane, duration)
            assert faults == plan(seed, lane, duration) != plan(seed + 1, lane, duration)
            assert {fault.inject for fault in faults} == set(kinds)
            assert all(1 <= fault.seconds <= 120 for fault in faults)
