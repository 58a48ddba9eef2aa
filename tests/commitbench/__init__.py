"""What each operation costs the masters: `scripts/bench --commit`."""
