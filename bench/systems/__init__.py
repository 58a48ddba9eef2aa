"""The file systems that are measured: dfs, and its peers. Each keeps three copies."""
