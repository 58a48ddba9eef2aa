#!/usr/bin/env bash
# What programs get from mounts that can inspect them fully, in part or not at all (callers/test_*.py): rename
# races, rights, refused writes and signals. Arguments go to unittest, as in `-k WithoutPtrace`.
# shellcheck source=tests/cluster/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../cluster/lib.sh"
need_root "namespaces and other users"
unset DFS_NO_GATEWAY
up --chunkds 1
chmod 755 "$WORK" "$MNT"
set -a
# shellcheck source=/dev/null
. "$HOME_DIR/cluster.env"
set +a

DFS_WORK=$WORK DFS_JOBS=${DFS_JOBS:-$(size 400 30)} timeout --signal=INT --kill-after=30 900 unshare --mount \
    python3 -B -m unittest discover --catch -v -s "$ROOT/tests/posix/callers" "$@" 2>&1 | tee "$WORK/callers.log"
unittest_summary "$WORK/callers.log"
