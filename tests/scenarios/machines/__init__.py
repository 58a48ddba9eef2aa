"""Faults of one disk, port or limit stay small, and `dfs health` names them."""
