#!/usr/bin/env bash
# The only master starts on an empty directory: chunk daemons and mounts refuse it, nothing is lost, and all go on with the real one.
# shellcheck source-path=SCRIPTDIR
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
. "$ROOT/tests/cluster/daemons_lib.sh"
need_fuse
configure_master m1 $'replicas = 2\ndead_after_s = 10'
export DFS_MASTERS=${ADDRESS[m1]}
configure_chunkd c1
configure_chunkd c2
start m1 c1 c2
ready 2
put_files a b c
mount_from "$DFS_BIN_DIR"
cmp "$MNT/a" "$WORK/files/a"
history=$(status_of 's["history"]')
grep -q "$history" "$WORK/c1/HISTORY" || fail "c1 has not recorded history $history"
dfs-master --config "$WORK/m1.toml" backup "$WORK/backup"

step "an empty master is refused by a daemon that has recorded the history, by one that has not yet, and by the mount"
stop TERM c2 m1
rm "$WORK/c2/HISTORY"
mv "$WORK/m1" "$WORK/real"
cat "$WORK"/c[12]/TERM >"$WORK/terms"
start m1 c2
logs c1 "belongs to cluster history $history, but the master has history"
logs c2 "holds chunks, but is not registered with this master"
logs mount "the client belongs to cluster history $history"
shows "$(node_of c1) at ${ADDRESS[c1]} is refused"
[[ $(status_of 'len(s["nodes"])') == 0 ]] || fail "the empty master has registered a daemon"
cat "$WORK"/c[12]/TERM | cmp - "$WORK/terms" || fail "a daemon has recorded the foreign term"
[[ ! -e $WORK/c2/HISTORY ]] || fail "c2 has adopted the empty master"

step "the real directory is back: the daemons and the same mount go on"
stop TERM m1
rm -r "$WORK/m1"
mv "$WORK/real" "$WORK/m1"
start m1
ready 2
files_are_whole
timeout 60 cp "$WORK/files/b" "$MNT/copy"
timeout 60 cmp "$MNT/copy" "$WORK/files/b"
grep -q "$history" "$WORK/c2/HISTORY" || fail "c2 has not adopted history $history"
umount "$MNT"

step "a restored cluster has the same history"
stop TERM m1
rm -r "$WORK/m1"
dfs-master --config "$WORK/m1.toml" restore "$WORK/backup"
start m1
ready 2
[[ $(status_of 's["history"]') == "$history" ]] || fail "the restore has changed the history"
files_are_whole

step "a daemon is reused in a new cluster on purpose"
node=$(node_of c1)
refused 1 "stop the daemon first" dfs-chunkd --config "$WORK/c1.toml" --erase "$node"
stop TERM m1 c1
refused 2 "belongs to chunk daemon $node" dfs-chunkd --config "$WORK/c1.toml" --erase "$(node_of c2)"
dfs-chunkd --config "$WORK/c1.toml" --erase "$node"
[[ -z $(find "$WORK/c1/chunks" -type f) ]] || fail "chunks are left"
rm -r "$WORK/m1"
start m1 c1
ready 1
[[ $(node_of c1) != "$node" ]] || fail "the erased daemon has kept its number"

step "the leader logs the daemon's death once"
logs m1 "INFO.*a chunk daemon is up"
stop KILL c1
logs m1 "WARN.*a chunk daemon is dead"
sleep 1
for state in up suspect dead; do
    [[ $(grep -c "a chunk daemon is $state" "$HOME_DIR/log/m1.log") == 1 ]] || fail "not exactly one line for '$state'"
done
