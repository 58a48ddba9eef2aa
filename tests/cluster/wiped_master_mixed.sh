#!/usr/bin/env bash
# As wiped_master.sh, while the other masters are the previous release's programs in DFS_OLD_BIN_DIR.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[[ ${DFS_OLD_BIN_DIR:-} ]] || skip "DFS_OLD_BIN_DIR does not name the programs of the previous release"
. "$ROOT/tests/cluster/master_group_lib.sh"

old_group() {
    configure 3
    for id in 1 2 3; do PROGRAMS[$id]=$DFS_OLD_BIN_DIR/dfs-master; done
    start 1 2 3
    settle
}

old_group
wipe_beside_former_leader

step "a follower goes back in time under an old leader"
old_group
follower=$(($(leader) % 3 + 1))
keep_copy "$follower"
dfs mkdir /y
settle
stop "$follower"
put_copy_back "$follower"
start "$follower"
wait_for 20 logged "$follower" "data directory is older" || fail "master $follower does not notice its older directory"
# An idle leader of that release sends the missing entries with its next change.
dfs mkdir /next
notices_rollback "$follower"

step "an old leader goes back in time and starts as the new program"
old_group
lead=$(leader)
keep_copy "$lead"
dfs --timeout 30 mkdir /z
settle
# Old masters keep no marks: their logs are evidence only until they elect another leader.
stop 1 2 3
put_copy_back "$lead"
start "$lead"
wait_for 30 logged "$lead" serving || fail "master $lead does not start"
start $((lead % 3 + 1)) $(((lead + 1) % 3 + 1))
notices_rollback "$lead"
dfs --timeout 30 stat /z >/dev/null || fail "/z is lost"

step "the old group takes in a new master that knows no address"
port=$(free_port)
printf 'id = 4\nlisten = "127.0.0.1:%s"\ndata = "%s"\ncluster_key_file = "%s"\njoin = true\n' "$port" "$WORK/master-4" "$WORK/key" >"$WORK/master-4.toml"
start 4
wait_for 20 dfs --timeout 30 master add "127.0.0.1:$port" || fail "master 4 is not added"
wait_for 30 is_member 4 || fail "master 4 is still joining"
echo "PASS"
