"""The benchmark of a large namespace: `scripts/bench --scale`."""
