#!/usr/bin/env bash
# Name invalidation between mounts (names.py): with this kernel's notifications, and as on a kernel without FUSE_EXPIRE_ONLY.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
need_root "mounts on dfs directories"
at_end() {
    local name
    for name in second third; do
        [[ ! -s $WORK/$name.pid ]] || kill -CONT "$(cat "$WORK/$name.pid")" 2>/dev/null || true
        umount "$WORK/$name" 2>/dev/null || umount -l "$WORK/$name" 2>/dev/null || true
    done
}
mount_at() { # NAME OPTIONS
    mkdir -p "$WORK/$1"
    timeout 60 dfs-mount -o "$2" --pid-file "$WORK/$1.pid" --log-file "$WORK/$1.log" "$WORK/$1" || fail "no $1 mount"
}
# shellcheck disable=SC2119
up
# shellcheck source=/dev/null
. "$HOME_DIR/cluster.env"
export DFS_MASTERS
mount_at third rw

for options in rw noexpire; do
    step "-o $options"
    mount_at second "$options"
    second=$(cat "$WORK/second.pid")
    mkdir "$MNT/$options"
    timeout 300 unshare --mount python3 -B "$ROOT/tests/cluster/names.py" \
        {"$MNT","$WORK/second","$WORK/third"}/"$options" "$(cat "$WORK/third.pid")" >"$WORK/names.log" 2>&1 ||
        { cat "$WORK/names.log"; fail "names with -o $options"; }
    unittest_summary "$WORK/names.log"
    timeout 60 dfs-mount --unmount "$WORK/second" || fail "the second mount does not end"
    wait_for 30 gone "$second" || fail "the second mount's process does not end"
done
