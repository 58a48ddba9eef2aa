#!/usr/bin/env bash
# Encryption at rest: enabling under a running mount, rewrites, changed ciphertext, key rotation, missing keys, backup and restore.
# shellcheck source=tests/cluster/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
# shellcheck source=tests/cluster/daemons_lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/daemons_lib.sh"
need_fuse
need openssl "package openssl"
KEYS=$WORK/wrapping.key
openssl rand -hex 32 >"$KEYS"
configure_master m1 $'session_ttl_s = 5\ncompact_after_s = 0\ntrash_s = 0\n'"wrapping_key_file = \"$KEYS\""
export DFS_MASTERS=${ADDRESS[m1]}
for name in c1 c2 c3; do configure_chunkd "$name"; done
master=(dfs-master --config "$WORK/m1.toml")

keys_show() { dfs keys ls --json | python3 -c "import json, sys; s = json.load(sys.stdin); sys.exit(not ($1))"; }
rewritten() {
    wait_for 60 keys_show "[key['id'] for key in s['keys'] if key['bytes']] == [$1]" || fail "not all under key $1: $(dfs keys ls)"
}
counted() { dfs -q gc >/dev/null && (($(status_of "s['compaction']['$1']") > $2)); }
absent() { # MARKER PATH...
    local status=0
    grep -rqsaF -- "$@" || status=$?
    ((status == 1))
}
marked() { seq -f "$1 %08.0f" "$2"; }
both() { (cd "$WORK/files" && "$@") && (cd "$MNT" && "$@"); }
write() { marked "$2" "$3" >"$1" && sync "$1"; }
# Adds a multiple of the CRC-32C polynomial to one unit of /victim, so that every checksum stays valid. A second call undoes it.
tamper() { # DAEMON UNIT
    python3 - "$(find "$WORK/$1" -name "$victim")" $((1000 + $2 * 16384)) <<'PY'
import os, sys
file, at = os.open(sys.argv[1], os.O_RDWR), int(sys.argv[2])
os.pwrite(file, (int.from_bytes(os.pread(file, 5, at), "little") ^ 0x105EC76F1).to_bytes(5, "little"), at)
PY
}

start m1 c1 c2 c3
ready 3
# This mount is idle during the switch, and then still has unencrypted chunks in its pool.
IDLE=$WORK/idle
at_end() {
    local place
    for place in "$MNT" "$IDLE"; do fusermount3 -uzq "$place" || true; done
    stop KILL "${!PID[@]}"
}
mkdir "$IDLE"
MNT=$IDLE mount_from "$DFS_BIN_DIR"
PID["idle"]=${PID[mount]}
write "$IDLE/late" MARKER-BEFORE 10
mount_from "$DFS_BIN_DIR"
mkdir "$WORK/files"
both write old MARKER-BEFORE 70000
! absent MARKER-BEFORE "$WORK"/c? || fail "the search does not find plain data"
keys_show 'not s["encrypted"]'
refused 1 'not encrypted' dfs keys rotate

step "a mount that is writing switches over, and the plain data is rewritten"
(until [[ -e $WORK/enabled ]]; do marked MARKER-BEFORE 100 && sleep 0.02; done) |
    tee "$WORK/files/busy" | dd of="$MNT/busy" bs=4k oflag=dsync status=none &
writer=$!
wait_for 10 test -s "$MNT/busy"
said=$(dfs keys enable 2>&1) || true
touch "$WORK/enabled"
[[ $said == *"keep a copy of wrapping key"* ]] || fail "dfs keys enable: $said"
wait "$writer" || fail "a write failed during the switch"
for place in "$IDLE" "$WORK/files"; do write "$place/late" MARKER-AFTER 10; done
both write large MARKER-AFTER 150000
both write MARKER-NAME MARKER-AFTER 1
both cp large clone
both truncate -s 1234567 clone
both dd if=old of=clone bs=999 seek=77 count=40 conv=notrunc,fsync status=none
both dd if=large of=pieces bs=700 count=40 oflag=dsync status=none
absent MARKER-AFTER "$WORK"/c? || fail "plain data was written after enable"
rewritten 1
diff -r "$WORK/files" "$MNT"
fusermount3 -u "$MNT"
fusermount3 -u "$IDLE"
stop TERM mount idle
files_are_whole

step "compaction and defragmentation"
compacted=$(status_of 's["compaction"]["compacted"]')
marked MARKER-AFTER 2000 >"$WORK/files/kept"
marked MARKER-AFTER 20000 >"$WORK/removed"
dfs -q put "$WORK/removed" "$WORK/files/kept" /
dfs rm /removed
wait_for 60 counted compacted "$compacted" || fail "nothing was compacted"
wait_for 60 counted defragmented 39 || fail "nothing was defragmented"
files_are_whole

step "changed ciphertext with valid checksums is never returned, and fsck repairs it"
marked MARKER-AFTER 9000 >"$WORK/files/victim"
dfs -q put "$WORK/files/victim" /victim
is_sealed() { [[ $(dfs stat --chunks /victim) == *sealed* ]]; }
wait_for 30 is_sealed
victim=$(printf '%016x.chunk' "$(dfs stat --chunks /victim | awk '$5 == "sealed" {print $3}')")
for name in c1 c2 c3; do tamper "$name" 1; done
refused 1 'no replica has authentic data' dfs cat /victim
for unit in 2 3; do tamper "c$unit" 1 && tamper "c$unit" "$unit"; done
files_are_whole
for unit in 2 3; do tamper "c$unit" "$unit"; done
dfs fsck --deep --repair
logs m1 'damaged or missing.*fails authentication'
for name in c2 c3; do tamper "$name" 1; done
files_are_whole

step "a new data key retires the old one, also where replicas were changed"
dfs keys rotate
rewritten 2
dfs keys ls
wait_for 60 absent MARKER "$WORK"/c? || fail "a marker is in $(grep -rlaF MARKER "$WORK"/c?)"
"${master[@]}" backup "$WORK/backup"
absent MARKER "$WORK/backup" || fail "a name is readable in the backup"
dfs rm /large

step "every master needs the wrapping key, and a new one takes effect at once"
cp "$KEYS" "$WORK/first.key"
openssl rand -hex 32 >"$WORK/m2.key"
configure_master m2 $'join = true\n'"wrapping_key_command = \"cat $WORK/m2.key\""
start m2
logs m2 serving
refused 1 'have wrapping key .* is not in the output' dfs master add "${ADDRESS[m2]}"
cp "$KEYS" "$WORK/m2.key"
dfs master add "${ADDRESS[m2]}"
openssl rand -hex 32 >"$KEYS"
refused 1 "${ADDRESS[m2]} must be running and have wrapping key" dfs keys rotate --wrapping-key
cp "$KEYS" "$WORK/m2.key"
dfs keys rotate --wrapping-key
stop TERM m1
mv "$KEYS" "$WORK/second.key"
refused 2 'cannot load the wrapping key from' "${master[@]}"
cp "$WORK/first.key" "$KEYS"
refused 2 'the cluster is encrypted, and its wrapping key [0-9a-f]{16} is not in' "${master[@]}" --log off
cp "$WORK/second.key" "$KEYS"
start m1
ready 3
keys_show 's["current"] == 2'
dfs cat /clone | cmp - "$WORK/files/clone"

step "the backup and its key give everything back"
stop KILL m1 m2
rm -r "$WORK/m1"
refused 2 'is encrypted with wrapping key' "${master[@]}" restore "$WORK/backup"
cat "$WORK/first.key" >>"$KEYS"
"${master[@]}" restore "$WORK/backup"
start m1
ready 3
cp "$WORK/files/kept" "$WORK/files/restored"
dfs -q put "$WORK/files/restored" /
files_are_whole
dfs fsck --deep
wait_for 10 absent MARKER "$WORK"/c? || fail "plain data was written after the restore"
