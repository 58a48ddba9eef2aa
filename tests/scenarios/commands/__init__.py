"""The everyday commands of dfs."""
