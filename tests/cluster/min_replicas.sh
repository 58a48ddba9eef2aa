#!/usr/bin/env bash
# A write is acknowledged only when min_replicas copies are durable (I12): by default, as the masters' settings say, and for a directory.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
. "$(dirname "${BASH_SOURCE[0]}")/daemons_lib.sh"
need_fuse
configure_master m1 'session_ttl_s = 7'
export DFS_MASTERS=${ADDRESS[m1]}
for name in c1 c2 c3; do configure_chunkd "$name"; done
echo data >"$WORK/data"
copies() { dfs --json stat --chunks "$1" | python3 -c 'import json, sys; print(len(json.load(sys.stdin)[0]["slices"][0]["replicas"]))'; }
has_copies() { [[ $(copies "$1") == "$2" ]]; }
put() { # PATH COPIES
    dfs -q put "$WORK/data" "$1"
    has_copies "$1" "$2" || fail "$1 has $(copies "$1") replicas, not $2"
}
not_put() { refused 1 "needs $2 replicas \(min_replicas\)" dfs -q --timeout 5 put "$WORK/data" "$1"; }

step "the quorum is never more than the registered daemons"
start m1 c1
ready 1
put /alone 1
start c2 c3
ready 3
dfs mkdir /strict /scratch
dfs set --min-replicas 3 /strict
dfs set --min-replicas 1 /scratch
refused 2 "1 to 9" dfs set --min-replicas 10 /strict
put /strict/three 3
wait_for 60 has_copies /alone 3 || fail "what was written with one replica is not repaired"

step "two of three daemons"
stop KILL c3
shows 'is (suspect|dead)'
put /two 2
not_put /strict/two 3

step "a mount that opened a file before its quorum was raised gets an error"
mount_from "$DFS_BIN_DIR"
exec 8>"$MNT/raised"
dfs set --min-replicas 3 /raised
refused 1 'Input/output error' python3 -c '
import os
try:
    os.write(8, b"data")
    os.fsync(8)
except OSError as error:
    raise SystemExit(error.strerror)'
exec 8>&-
umount "$MNT"
stop TERM mount

step "one of three"
stop KILL c2
shows 'writes wait, then fail'
not_put /one 2
put /scratch/one 1

step "a write through a mount waits, and succeeds when a daemon is back"
mount_from "$DFS_BIN_DIR"
dd if="$WORK/data" of="$MNT/waited" conv=fsync status=none &
writer=$!
logs mount 'needs 2 replicas'
kill -0 "$writer" || fail "the write did not wait"
start c2
wait "$writer" || fail "the write failed although a daemon came back"
start c3
for path in /two /scratch/one /waited; do
    wait_for 60 has_copies "$path" 3 || fail "$path is not repaired"
    dfs cat "$path" | cmp - "$WORK/data"
done

step "a copy by reference does not take over a lower number of replicas"
dfs mkdir /single
dfs set --replicas 1 /single
put /single/file 1
cp --reflink=auto "$MNT/single/file" "$MNT/strict/copy"
sync "$MNT/strict/copy"
chunk_of() { dfs --json stat --chunks "$1" | python3 -c 'import json, sys; print(json.load(sys.stdin)[0]["slices"][0]["chunk"])'; }
shared=$(chunk_of /single/file) own=$(chunk_of /strict/copy)
[[ $own != "$shared" ]] || fail "the copy shares the chunk that had one replica"
has_copies /strict/copy 3 || fail "the copy has $(copies /strict/copy) replicas"
umount "$MNT"
stop TERM mount

step "the cluster's setting"
stop TERM m1 c3
configure_master m1 $'session_ttl_s = 7\nmin_replicas = 3'
start m1
ready 2
[[ $(status_of 's["min_replicas"]') == 3 ]] || fail "the status does not show the setting"
not_put /set 3
put /scratch/two 2
