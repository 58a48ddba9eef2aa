#!/usr/bin/env bash
# The cluster keeps what a backup refers to until the backup expires or is released (I14), and a restore says whether it is there.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
. "$(dirname "${BASH_SOURCE[0]}")/daemons_lib.sh"
configure_master m1 $'session_ttl_s = 3\ncompact_after_s = 1\ntrash_s = 0'
export DFS_MASTERS=${ADDRESS[m1]}
for name in c1 c2 c3; do configure_chunkd "$name"; done
master() { dfs-master --config "$WORK/m1.toml" "$@"; }
holds() { [[ $(status_of "$1") == True ]]; }
eventually() { wait_for 60 holds "$1" || fail "never $1: $(dfs status)"; }
restore() { # PATTERN
    stop KILL m1
    rm -r "$WORK/m1"
    master restore "$WORK/backup" | tee "$WORK/restored"
    grep -q "$1" "$WORK/restored" || fail "the restore does not say '$1'"
    start m1
    ready 3
}
start m1 c1 c2 c3
ready 3
# In one session, so that the small file shares its chunk with the large one and is compacted when that goes.
mkdir "$WORK/files"
head -c 20000 /dev/urandom >"$WORK/files/small"
head -c 900000 /dev/urandom >"$WORK/files/large"
dfs -q put "$WORK/files/small" "$WORK/files/large" /
put_files alone

step "a backup holds chunks for 48 hours, or as long as --keep says"
refused 2 'a duration with a unit' dfs-master backup --config "$WORK/m1.toml" --keep soon "$WORK/never"
refused 2 'at most 3660 days' dfs-master backup --config "$WORK/m1.toml" --keep 11y "$WORK/never"
said=$(master backup "$WORK/backup")
[[ $said =~ kept\ until\ ([0-9TZ:-]+)\ \(backup\ 1\) ]] || fail "the backup does not say until when: $said"
left=$(($(date -d "${BASH_REMATCH[1]}" +%s) - $(date +%s)))
((left > 47 * 3600 && left <= 48 * 3600)) || fail "it is kept for $left s"
master backup --keep 2s "$WORK/brief"
master backup --keep 0 "$WORK/unheld"
eventually '[hold["backup"] for hold in s["backups"]] == [1]'

step "files are removed and compacted; the restored backup is whole"
dfs rm /large /alone
eventually 's["compaction"]["compacted"] > 0 and s["backup_held_bytes"] == 3 * 1220000'
shows 'backups +1, holding 3.5M'
# Data from after the backup is not held. When that is gone, the held chunks have been idle for longer than the grace.
chunks=$(status_of 's["chunks"]')
echo later | dfs -q put - /later
dfs rm /later
eventually "s['chunks'] <= $chunks and s['orphans'] == 0"
restore 'all [0-9]* chunks with file data are on the chunk daemons'
files_are_whole

step "after a release the space comes back, and a restore says that data is missing"
dfs rm /alone
eventually 's["backup_held_bytes"] == 3 * 300000'
refused 1 'backup 9 holds nothing' dfs backup release 9
dfs backup ls | grep -E '^ *1 '
before=$(find "$WORK"/c? -name '*.chunk' -size +250k | wc -l)
dfs backup release 1
deleted() { (($(find "$WORK"/c? -name '*.chunk' -size +250k | wc -l) <= before - 3)); }
wait_for 60 deleted || fail "the released chunk stays: $(dfs status)"
restore 'DATA IS MISSING: 1 of '
eventually 's["lost_chunks"] + s["waiting_seal"] == 1 and s["repair"]["waiting"] + s["repair"]["copying"] == 0'
shows 'cannot be repaired|wait for a daemon'
