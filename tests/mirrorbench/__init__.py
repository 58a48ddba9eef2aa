"""The benchmark behind `scripts/bench --mirror`."""
