"""The benchmark of `scripts/bench --disk-cache`."""
