#!/usr/bin/env bash
# dfs-mount --takeover: programs notice only a pause, and the old process goes on if the new one fails (takeover.py).
# TAKEOVERS: how many run under load (50; 8 in the gate). TAKEOVER_FILES: how many files the mount has cached in the step
# that measures a large snapshot (50000; 2000 in the gate).
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
need fsx "crate fsx 0.3.2"
need git "package git"
export TAKEOVERS=${TAKEOVERS:-$(size 50 8)} TAKEOVER_FILES=${TAKEOVER_FILES:-$(size 50000 2000)}
up --chunkds 3
. "$HOME_DIR/cluster.env"

refused 2 "no dfs is mounted there" dfs-mount --takeover "$WORK"
refused 2 "No such file" dfs-mount --takeover "$WORK/missing"
refused 2 "cannot be used with" dfs-mount --takeover -o ro "$MNT"

# The tests' own mounts are in here. Aborting one ends its process and whatever waits for it.
at_end() {
    local place
    for place in "$WORK"/mounts/*/mnt; do dfs-mount --unmount --force "$place" 2>/dev/null || true; done
    kill -CONT "$(pid master-1)" "$(pid chunkd-1)" "$(pid chunkd-2)" "$(pid chunkd-3)" 2>/dev/null || true
}
mkdir "$WORK/mounts"
chmod 755 "$WORK"
WORK=$WORK PYTHONDONTWRITEBYTECODE=1 timeout --kill-after=10 "$(size 1200 240)" \
    python3 "$ROOT/tests/cluster/takeover.py" -v "$@" 2>&1 | tee "$WORK/takeover.log" || fail "takeover.py"
unittest_summary "$WORK/takeover.log"
