#!/usr/bin/env bash
# A cluster that encrypts everything: files are written, read and repaired; whoever does not speak TLS with it gets one clear line.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
up --open --tls --masters 3 --chunkds 4
. "$HOME_DIR/cluster.env"

step "files, a failover and the loss of a chunk daemon"
head -c 20M /dev/urandom >"$WORK/data"
cp "$WORK/data" "$MNT/one"
sync "$MNT/one"
dfs status >"$WORK/status"
leader=$(dfs status --json | python3 -c 'import json, sys; print(next(m["address"] for m in json.load(sys.stdin)["masters"] if m["leader"]))')
kill -KILL "$(cat "$HOME_DIR/run/$(basename "$(grep -l "listen = \"$leader\"" "$HOME_DIR"/conf/master-*.toml)" .toml).pid")"
cp "$WORK/data" "$MNT/two"
sync "$MNT/two"
# One that has a replica: else there would be nothing to copy.
replica=$(cd "$HOME_DIR/data" && find chunkd-* -name '*.chunk' -size +1M -print -quit)
crash "${replica%%/*}"
cmp "$WORK/data" "$MNT/one" || fail "not what was written"
whole() { dfs status --json | python3 -c 'import json, sys; s = json.load(sys.stdin); sys.exit(s["repair"]["copied"] == 0 or s["under_replicated"] + s["waiting_seal"] + s["repair"]["waiting"] + s["repair"]["copying"] > 0)' 2>/dev/null; }
wait_gently 60 whole || fail "chunks are not copied from daemon to daemon"
dfs cat /two | cmp - "$WORK/data" || fail "not what was written"

step "strangers"
dfs-master authority --config "$HOME_DIR/conf/master-1.toml" | cmp - "$DFS_AUTHORITY" || fail "another certificate"
head -c 32 /dev/urandom | base64 >"$WORK/key"
sed "s|^cluster_key_file.*|cluster_key_file = \"$WORK/key\"|" "$HOME_DIR/conf/master-1.toml" >"$WORK/other.toml"
dfs-master authority --config "$WORK/other.toml" >"$WORK/other.pem"
DFS_AUTHORITY=$WORK/other.pem refused 1 'no TLS with this cluster' dfs --timeout 2 status
DFS_AUTHORITY= refused 1 'cannot reach the cluster' dfs --timeout 2 status
DFS_AUTHORITY=$WORK/key refused 2 'no certificate' dfs status
DFS_AUTHORITY=$WORK/none refused 2 'No such file' dfs status
mkdir "$WORK/elsewhere"
DFS_AUTHORITY=$WORK/none refused 2 'No such file' dfs-mount "$WORK/elsewhere"
(cd "$HOME_DIR" && DFS_AUTHORITY=authority.pem dfs-mount "$WORK/elsewhere") || fail "a mount by a relative name"
cmp "$WORK/data" "$WORK/elsewhere/two" || fail "not what was written"
dfs-mount --unmount "$WORK/elsewhere"
grep -q 'without TLS' "$HOME_DIR"/log/master-*.log || fail "no master says that somebody came without TLS"
