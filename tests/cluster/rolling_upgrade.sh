#!/usr/bin/env bash
# A rolling upgrade from the programs of 9fe006f in DFS_OLD_BIN_DIR, and back, under writers: no error and no stall above 3 s.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[[ ${DFS_OLD_BIN_DIR:-} ]] || skip "needs the programs of 9fe006f in DFS_OLD_BIN_DIR"
need ip "package iproute2"
for program in dfs dfs-master dfs-chunkd dfs-mount; do
    [[ -x $DFS_OLD_BIN_DIR/$program ]] || fail "$DFS_OLD_BIN_DIR/$program is missing"
done
in_namespaces 900 rolling_upgrade "$DFS_OLD_BIN_DIR"
