"""A drain with programs of an earlier release."""

import pytest

from harness.basics import released

from .test_drain import check_stalled_heartbeats


@pytest.mark.parametrize("old", ["command", "servers"])
def test_a_daemon_whose_heartbeats_stall_is_not_called_empty(sandbox, old):
    check_stalled_heartbeats(sandbox, **{old: released("0.2.0")})
