#!/usr/bin/env bash
# A rolling upgrade from the programs of 9fe006f in DFS_OLD_BIN_DIR, and back, under writers: no error and no stall above 3 s.
# shellcheck source=tests/cluster/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
unshare --net --uts true 2>/dev/null || { echo "SKIP: needs root, for a network namespace"; exit 77; }
[[ ${DFS_OLD_BIN_DIR:-} ]] || { echo "SKIP: DFS_OLD_BIN_DIR does not name the programs of 9fe006f"; exit 77; }
need ip "Debian: iproute2"
for program in dfs dfs-master dfs-chunkd dfs-mount; do
    [[ -x $DFS_OLD_BIN_DIR/$program ]] || fail "$DFS_OLD_BIN_DIR/$program is missing"
done
in_namespaces 900 rolling_upgrade "$DFS_OLD_BIN_DIR"
