#!/usr/bin/env bash
# Homes of scripts/quickstart side by side, with what crashes and reboots leave in them: each stops and unmounts only what is its own.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
short_sessions
SECOND=$WORK/second
second() { "$ROOT/scripts/quickstart" --home "$SECOND" "$@" >"$WORK/second.log" 2>&1 || { cat "$WORK/second.log"; fail "the second home"; }; }
at_end() { "$ROOT/scripts/quickstart" --down --force --home "$SECOND" >/dev/null 2>&1; }
served() { [[ $(cat "$MNT/whose" 2>/dev/null) == "$1" ]] || fail "$MNT is not the $1 home's"; }

step "one home is where another one was mounted before"
up --chunkds 1
echo first >"$MNT/whose"
cp "$HOME_DIR/run/mountpoint" "$WORK/mountpoint"
dfs-mount --unmount "$MNT"
second --chunkds 1 "$MNT"
echo second >"$MNT/whose"
# After a reboot numbers begin anew.
cp "$SECOND/run/mount.pid" "$HOME_DIR/run/mount.pid"
refused 1 "mounted on $MNT already" "$ROOT/scripts/quickstart" --home "$HOME_DIR" "$MNT"
"$ROOT/scripts/quickstart" --home "$HOME_DIR" "$WORK/elsewhere" >"$WORK/up.log" 2>&1 || { cat "$WORK/up.log"; fail "not mounted elsewhere"; }
[[ $(cat "$WORK/elsewhere/whose") == first ]] || fail "elsewhere is not the first home"
served second
down
served second
cp "$WORK/mountpoint" "$HOME_DIR/run/mountpoint"
cp "$SECOND/run/mount.pid" "$HOME_DIR/run/mount.pid"
down
served second

step "what a settings file names is mounted where a home was before"
dfs-mount --unmount "$MNT"
echo "masters = [\"$(sed -n 's/^DFS_MASTERS=//p' "$SECOND/cluster.env")\"]" >"$WORK/client.toml"
env -u DFS_MASTERS dfs-mount -o "config=$WORK/client.toml" "$MNT"
cp "$WORK/mountpoint" "$HOME_DIR/run/mountpoint"
down
served second
dfs-mount --unmount "$MNT"
second "$MNT"

step "a dead mount of a home that is gone"
pid=$(cat "$SECOND/run/mount.pid")
kill -KILL "$pid"
wait_for 10 gone "$pid" || fail "dfs-mount does not die"
up
served first
second --down
served first
down
down
