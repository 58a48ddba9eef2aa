#!/usr/bin/env bash
# Chunk daemons start while their disks are not mounted: nothing is written to the mount points, the operator is told, nothing is lost.
# shellcheck source-path=SCRIPTDIR
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
. "$ROOT/tests/cluster/daemons_lib.sh"
unmount_disk() { mv "$WORK/$1" "$WORK/$1.disk"; }
mount_disk() { rm -r "${WORK:?}/$1" && mv "$WORK/$1.disk" "$WORK/$1"; }
configure_master m1 'replicas = 2'
export DFS_MASTERS=${ADDRESS[m1]}
configure_chunkd c1
configure_chunkd c2 "$WORK/c2b"
start m1 c1 c2
ready 2
put_files a b c d
first=$(node_of c1)

step "no disk is mounted: the master refuses both daemons"
stop TERM c1 c2
for dir in c1 c2 c2b; do unmount_disk $dir; done
start c1 c2
logs c1 "empty data directory, and daemon $first at the same address"
shows "at ${ADDRESS[c2]} is refused: the chunk daemon has an empty data directory"
! timeout 20 dfs -q --timeout 2 put "$WORK/files/a" /hidden 2>/dev/null || fail "a write was acknowledged"
[[ -z $(find "$WORK"/{c1,c2,c2b}/chunks -type f) ]] || fail "a chunk was written to a mount point"
stop TERM c1 c2
for dir in c1 c2 c2b; do mount_disk $dir; done

step "one of two disks is not mounted: it stays out of use"
unmount_disk c2
start c1 c2
ready 2
logs c2 "was in use and is now empty: mount its disk"
shows "the directory $WORK/c2 has failed, or its disk is not mounted"
put_files e f
[[ $(ls "$WORK/c2") == LOCK ]] || fail "the mount point was used: $(ls "$WORK/c2")"
stop TERM c2
mount_disk c2
start c2
ready 2
files_are_whole

step "a disk was replaced, and the other daemon has every chunk: the daemon joins with a warning"
stop TERM c1
rm -r "$WORK/c1"
start c1
ready 2
shows "has taken the place of $first at ${ADDRESS[c1]}"
files_are_whole

step "the disk with the last replicas is lost: the operator gives it up, and the daemon joins"
second=$(node_of c2)
stop TERM c1 c2
rm -r "$WORK/c2" "$WORK/c2b"
start c2
logs c2 "run .dfs node drain $second"
dfs node drain "$second"
shows "has taken the place of $second"
