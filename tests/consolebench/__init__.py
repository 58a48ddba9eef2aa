"""The console's benchmark: scripts/bench --console."""
