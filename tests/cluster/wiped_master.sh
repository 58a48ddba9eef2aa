#!/usr/bin/env bash
# A master with an empty disk, or with an older copy of its directory, counts in no quorum until it has caught up.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
. "$ROOT/tests/cluster/master_group_lib.sh"

configure 3
start 1 2 3
settle
wipe_beside_former_leader

step "a follower of an idle leader loses its disk"
follower=$(($(leader) % 3 + 1))
stop "$follower"
rm -rf "$WORK/master-$follower"
start "$follower"
settle
! grep "data directory is older" "$WORK"/log/*.log || fail "a master reports a rollback that did not happen"

step "a follower goes back in time while all masters are stopped"
lead=$(leader)
follower=$((lead % 3 + 1))
keep_copy "$follower"
dfs mkdir /y
settle
# SIGTERM: the leader saves its marks.
kill -TERM "${PIDS[$lead]}"
wait "${PIDS[$lead]}"
stop 1 2 3
put_copy_back "$follower"
start 1 2 3
notices_rollback "$follower"
settle

step "the leader goes back in time within its term"
lead=$(leader)
keep_copy "$lead"
dfs --timeout 30 mkdir /z
settle
stop "$lead"
put_copy_back "$lead"
start "$lead"
notices_rollback "$lead"
settle
for name in x y z; do dfs stat "/$name" >/dev/null || fail "/$name is lost"; done

step "a damaged log"
stop 1 2 3
log=$(find "$WORK/master-1/log" -name '*.wal' | sort | tail -n 1)
printf 'damage' | dd of="$log" bs=1 seek=$(($(stat -c %s "$log") / 2)) conv=notrunc status=none
refused 1 "damaged.*start this master on an empty one.*never put back an older copy" dfs-master --log error --config "$WORK/master-1.toml"
echo "PASS"
