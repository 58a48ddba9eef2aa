#!/usr/bin/env bash
# The feature level with the real programs of 9fe006f in DFS_OLD_BIN_DIR: what prevents an upgrade, and what is refused after it.
# shellcheck source-path=SCRIPTDIR
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
OLD=${DFS_OLD_BIN_DIR:-}
[[ $OLD ]] || skip "DFS_OLD_BIN_DIR does not name the programs of 9fe006f"
. "$ROOT/tests/cluster/daemons_lib.sh"
need_fuse
peers=''
for id in 1 2 3; do
    configure_master m$id ''
    peers+=$(printf '\n[[peers]]\nid = %s\naddress = "%s"' $id "${ADDRESS[m$id]}")
done
for name in m1 m2 m3; do configure_master $name "replicas = 2$peers"; done
export DFS_MASTERS=${ADDRESS[m1]},${ADDRESS[m2]},${ADDRESS[m3]}
configure_chunkd c1
configure_chunkd c2
all_vote() { [[ -z $(find "$WORK"/m[123] -name JOINING) ]] && ! status_matches "does not answer"; }
replace() { # PROGRAM_DIRECTORY NAME...
    local bin=$1 name
    shift
    for name; do
        stop TERM "$name"
        start_from "$bin" "$name"
        ready 2
    done
}

step "a new cluster of mixed programs starts at level 1"
start m1 m2 c1
start_from "$OLD" m3 c2
ready 2
wait_for 30 all_vote || fail "the masters have not joined"
[[ $(status_of 's["level"], s["upgrade_available"]') == "1 False" ]] || fail "$(dfs status)"
put_files a b
refused 1 "master 3 at ${ADDRESS[m3]} supports only level 1.*$(node_of c2) at ${ADDRESS[c2]} supports only level 1" dfs cluster upgrade

step "all programs are new; going back works until the level is raised"
replace "$DFS_BIN_DIR" m3 c2
shows "level 7 is available"
put_files c
[[ -s $WORK/c1/HISTORY && -s $WORK/c2/HISTORY ]] || fail "a daemon has not adopted the history at level 1"
dfs-master --config "$WORK/m1.toml" backup "$WORK/level-1.backup"
replace "$OLD" m1 m2 m3 c1 c2
files_are_whole
"$OLD/dfs" fsck --deep
refused 1 "supports only level 1" dfs cluster upgrade
configure_master m5 ''
"$OLD/dfs-master" --config "$WORK/m5.toml" restore "$WORK/level-1.backup"
rm -r "$WORK/m5"

step "the level is raised under an old mount"
replace "$DFS_BIN_DIR" c1 c2 m1 m2 m3
mount_from "$OLD"
shows "level 7 is available"
NEW_MNT=$WORK/new-mnt
mkdir "$NEW_MNT"
(
    trap 'umount "$NEW_MNT" || fusermount3 -u "$NEW_MNT"' EXIT
    timeout 60 dfs-mount --log-file "$WORK/new-mount.log" "$NEW_MNT"
    timeout 60 python3 "$ROOT/tests/posix/mixed_locks.py" "$MNT" "$NEW_MNT"
) || fail "the locks of an old and a new mount do not exclude each other"
[[ $(dfs cluster upgrade --json | tr -d ' \n') == *'"raised":true'* ]] || fail "not raised"
[[ $(dfs cluster upgrade --json | tr -d ' \n') == *'"raised":false'* ]] || fail "raised twice"
[[ $(status_of 's["level"], s["upgrade_available"]') == "7 False" ]] || fail "$(dfs status)"
cp "$WORK/files/a" "$MNT/copy"
umount "$MNT"
"$OLD/dfs" cat /copy | cmp - "$WORK/files/a"

step "an old master refuses a data directory and a backup of level 7"
wait_for 30 grep -q '^format = 7' "$WORK/m3/IDENTITY" || fail "master 3 has not recorded the level"
stop TERM m3
checksums "$WORK/m3" >"$WORK/before"
refused 2 "it has format 7, this program knows 1" "$OLD/dfs-master" --config "$WORK/m3.toml"
refused 2 "it has format 7, this program knows 1" "$OLD/dfs-master" --config "$WORK/m3.toml" recover --others-are-lost
checksums "$WORK/m3" | cmp - "$WORK/before" || fail "the old master has changed the directory"
ready 2
dfs-master --config "$WORK/m1.toml" backup "$WORK/level-7.backup"
refused 2 "keyspace format 7, this program knows 1" "$OLD/dfs-master" --config "$WORK/m5.toml" restore "$WORK/level-7.backup"
[[ $(ls "$WORK/m5") == LOCK ]] || fail "the refused restore has left $(ls "$WORK/m5")"
dfs-master --config "$WORK/m5.toml" restore "$WORK/level-7.backup"
refused 2 "it has format 7, this program knows 1" "$OLD/dfs-master" --config "$WORK/m5.toml"

step "an old master on an empty directory gets nothing, and cannot be added"
mv "$WORK/m3" "$WORK/m3.new"
start_from "$OLD" m3
logs m3 "protocol version 7, this master speaks 1"
shows "master 3 at ${ADDRESS[m3]} does not answer"
[[ -e $WORK/m3/JOINING && -z $(ls "$WORK/m3/snapshots") ]] || fail "the old master has taken part"
stop TERM m3
rm -r "$WORK/m3"
mv "$WORK/m3.new" "$WORK/m3"
start m3
configure_master m4 'join = true'
start_from "$OLD" m4
wait_for 30 test -e "$WORK/m4/STATE" || fail "master 4 does not start"
refused 1 "supports feature level 1, the cluster is at level 7" dfs master add "${ADDRESS[m4]}"

step "an old chunk daemon is refused"
stop TERM c2
start_from "$OLD" c2
logs c2 "supports feature level 1, the cluster is at level 7: upgrade its dfs-chunkd"
replace "$DFS_BIN_DIR" c2
files_are_whole
dfs fsck --deep

step "the daemons refuse an old master on an empty directory"
stop TERM m1 m2 m3
rm -r "$WORK/m1"
configure_master m1 ''
start_from "$OLD" m1
logs c1 "the master supports only feature level 1, but this daemon's cluster is at level 7"
