#!/usr/bin/env bash
# What install.sh puts on a machine works: the commented settings, readiness for systemd, the helpers of mount and umount.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
need_root "owners of installed files, and bind mounts"
need_fuse
"$ROOT/deploy/install.sh" --prefix "$WORK/root" --bin "$DFS_BIN_DIR" --new-key >/dev/null 2>"$WORK/install.log" || { cat "$WORK/install.log"; fail "install.sh failed"; }
etc=$WORK/root/etc/dfs
daemons=()
stop_daemons() {
    local pid
    for pid in "${daemons[@]}"; do kill -TERM "$pid" 2>/dev/null || true; done
    for pid in "${daemons[@]}"; do wait_for 20 gone "$pid" || return 1; done
}
at_end() {
    "$WORK/root/usr/sbin/umount.fuse.dfs" "$MNT" -l >/dev/null 2>&1 || true
    stop_daemons
}

step "the daemons' user has the cluster key and the data directories, and nobody else"
IFS=: read -r _ _ uid gid _ < <(grep '^dfs:' "$WORK/root/etc/passwd")
[[ $(stat -c '%a %u %g' "$etc/cluster.key") == "640 0 $gid" ]] || fail "the key's mode and owner: $(stat -c '%a %u %g' "$etc/cluster.key")"
[[ $(stat -c '%a %u %g' "$WORK/root/var/lib/dfs/master") == "700 $uid $gid" ]] || fail "the data directory is another one's"
cp "$etc/cluster.key" "$WORK/key"
(cd "$ROOT" && CDPATH=.:/ deploy/install.sh --prefix "$WORK/root" --bin "$DFS_BIN_DIR" --new-key >/dev/null)
cmp "$WORK/key" "$etc/cluster.key" || fail "installing again replaced the key"
"$ROOT/deploy/install.sh" --prefix "$WORK/other" --bin "$DFS_BIN_DIR" --key "$WORK/key" >/dev/null 2>&1
cmp "$WORK/key" "$WORK/other/etc/dfs/cluster.key" || fail "the key was not taken over"
echo the-key-of-another-cluster >"$WORK/key"
refused 1 "another cluster" "$ROOT/deploy/install.sh" --prefix "$WORK/root" --bin "$DFS_BIN_DIR" --key "$WORK/key"
for option in --prefix --bin --key; do refused 2 "$option needs a value" "$ROOT/deploy/install.sh" "$option"; done

step "the example settings are valid, with this machine's names and places"
master_port=$(free_port) chunkd_port=$(free_port)
for name in master chunkd client; do
    sed "s|/etc/dfs|$etc|; s|/var/lib/dfs|$WORK/data|; s|master-1.example.net:7100|127.0.0.1:$master_port|
        s|chunkd-1.example.net:7200|127.0.0.1:$chunkd_port|; s|0.0.0.0:7100|127.0.0.1:$master_port|; s|0.0.0.0:7200|127.0.0.1:$chunkd_port|
        s|^replicas = 3|replicas = 1|" "$etc/$name.toml.example" >"$etc/$name.toml"
done
mkdir "$etc/chunkd"
dfs-master credential chunkd-1 --role chunkd --config "$etc/master.toml" --out "$etc/chunkd/chunkd.credential" >/dev/null
dfs-master authority --config "$etc/master.toml" >"$etc/authority.pem"
# Every key that stands in a comment is one the programs know; `peers` and `join` exclude each other, as do the wrapping key's sources.
(umask 077 && od -An -N32 -tx1 /dev/urandom | tr -d ' \n' >"$etc/wrapping.key")
for name in master chunkd client; do
    sed "/^# peers = /,/^# \]/d; /^# wrapping_key_command/d; s|^# \([a-z_]* = .*\)|\1|" "$etc/$name.toml" | sort -u -t= -k1,1 >"$WORK/$name-full.toml"
done
echo 'listen = 1' >>"$WORK/master-full.toml"
refused 2 "duplicate key" dfs-master --config "$WORK/master-full.toml"
sed -i '$d' "$WORK/master-full.toml"
dfs-master --config "$WORK/master-full.toml" --check-config >/dev/null || fail "a key in master.toml is unknown"
sed '/^# peers = /,/^# \]/s/^# //' "$etc/master.toml" >"$WORK/three.toml"
grep -q '^peers = ' "$WORK/three.toml" || fail "master.toml does not show how to name three masters"
dfs-master --config "$WORK/three.toml" --check-config >/dev/null || fail "three masters named as master.toml shows are refused"
sed -i 's|^data = .*|data = []|' "$WORK/chunkd-full.toml"
refused 2 "names no directory" dfs-chunkd --config "$WORK/chunkd-full.toml"
sed -i 's|^masters = .*|masters = []|' "$WORK/client-full.toml"
refused 2 "client.credential" env -u DFS_MASTERS dfs-mount -o "config=$WORK/client-full.toml" "$MNT"
sed -i '/^credential = /d' "$WORK/client-full.toml"
refused 2 "no masters" env -u DFS_MASTERS dfs-mount -o "config=$WORK/client-full.toml" "$MNT"

sed -i "s/^session_ttl_s = .*/session_ttl_s = ${DFS_SESSION_TTL:-$(size 20 7)}/" "$etc/master.toml"

dfs-master credential admin --config "$etc/master.toml" --out "$etc/client.credential" >/dev/null
sed -i 's/^# credential = /credential = /' "$etc/client.toml"
export DFS_CREDENTIAL=$etc/client.credential

step "daemons tell systemd when they are ready"
start() { # NAME COMMAND…: returns when the command says READY=1
    local name=$1
    shift
    python3 - "$WORK/$name" "$@" <<'PY'
import os, socket, subprocess, sys
path, command = sys.argv[1], sys.argv[2:]
listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
listener.bind(path + ".notify")
listener.settimeout(30)
with open(path + ".log", "w") as log:
    child = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL, start_new_session=True,
                             env=dict(os.environ, NOTIFY_SOCKET=path + ".notify"))
with open(path + ".pid", "w") as out:
    print(child.pid, file=out)
while b"READY=1" not in listener.recv(4096).split(b"\n"):
    pass
PY
}
for name in master chunkd; do
    start $name "$WORK/root/usr/bin/dfs-$name" --config "$etc/$name.toml" || { cat "$WORK/$name.log"; fail "dfs-$name was not ready"; }
    daemons+=("$(cat "$WORK/$name.pid")")
done
export DFS_MASTERS=127.0.0.1:$master_port
ready() { dfs status --ready 1 >/dev/null 2>&1; }
wait_for 30 ready || fail "the cluster is not usable"

step "mount.fuse.dfs and umount.fuse.dfs"
unset DFS_MASTERS
mounted() { grep -q " $MNT fuse.*\| $MNT .* fuse.dfs " /proc/self/mountinfo; }
"$WORK/root/usr/sbin/mount.fuse.dfs" dfs "$MNT" -o "rw,noatime,_netdev,config=$etc/client.toml"
mounted || fail "the helper came back before the mount was there"
[[ $(findmnt -n -o SOURCE "$MNT") == dfs ]] || fail "mount -a does not know that it is mounted: $(findmnt "$MNT")"
mkdir -p "$MNT/pub/below"
echo kept >"$MNT/pub/below/file"
"$WORK/root/usr/sbin/umount.fuse.dfs" "$MNT"
! mounted || fail "still mounted"
"$WORK/root/usr/sbin/mount.fuse.dfs" dfs "$MNT" -o "config=$etc/client.toml"
for n in {1..200}; do echo "$n" >"$MNT/pub/$n"; done
"$WORK/root/usr/sbin/umount.fuse.dfs" "$MNT" &
"$WORK/root/usr/sbin/mount.fuse.dfs" dfs "$MNT" -o "config=$etc/client.toml" || fail "not mounted again while it was being unmounted"
wait $! || fail "not unmounted while it was being mounted again"
[[ $(cat "$MNT"/pub/{1..200} | sort -n | uniq | wc -l) == 200 ]] || fail "what was written before is not there"
# A brief use does not fail an unmount; a lasting one does.
exec {held}<"$MNT/pub"
refused 1 'is busy' "$WORK/root/usr/sbin/umount.fuse.dfs" "$MNT"
sleep 1 &
exec {held}<&-
"$WORK/root/usr/sbin/umount.fuse.dfs" "$MNT" || fail "a descriptor that was closed within a second failed the unmount"
"$WORK/root/usr/sbin/mount.fuse.dfs" dfs "$MNT" -o "config=$etc/client.toml"
mkdir "$WORK/bound"
mount --bind "$MNT/pub" "$WORK/bound"
timeout 30 "$WORK/root/usr/sbin/umount.fuse.dfs" "$WORK/bound" || fail "a bind mount is not unmounted while what it was made of stays"
[[ $(cat "$MNT/pub/1") == 1 ]] || fail "what a bind mount was made of went with it"
"$WORK/root/usr/sbin/umount.fuse.dfs" "$MNT"
"$WORK/root/usr/sbin/mount.fuse.dfs" "127.0.0.1:$master_port:/pub" "$MNT" -o ro
[[ $(cat "$MNT/below/file") == kept ]] || fail "a directory of the cluster is not what was mounted"
(echo x >"$MNT/new") 2>/dev/null && fail "a read-only mount was written to"
again=("$WORK/root/usr/sbin/mount.fuse.dfs" dfs "$MNT" -o "remount,user_id=0,group_id=0,default_permissions,allow_other")
"${again[@]}" -o rw
exec 9>"$MNT/new"
refused 1 "open to write" "${again[@]}" -o ro
exec 9>&-
"${again[@]}" -o ro
(echo x >"$MNT/new") 2>/dev/null && fail "what was mounted again read-only was written to"
[[ $(cat "$MNT/below/file") == kept ]] || fail "what was mounted again cannot be read"
"$WORK/root/usr/sbin/umount.fuse.dfs" "$MNT"

step "dfs-mount --foreground tells systemd, and SIGTERM unmounts"
start mount "$WORK/root/usr/bin/dfs-mount" --foreground -o "config=$etc/client.toml" "$MNT" || { cat "$WORK/mount.log"; fail "dfs-mount was not ready"; }
mounted || fail "ready before it was mounted"
echo late >"$MNT/late"
kill -TERM "$(cat "$WORK/mount.pid")"
wait_for 30 gone "$(cat "$WORK/mount.pid")" || fail "dfs-mount does not end"
! mounted || fail "SIGTERM left the mount behind"
[[ $(dfs --masters "127.0.0.1:$master_port" cat /late) == late ]] || fail "SIGTERM lost what was written"

step "a dfs-mount that ends leaves alone what is mounted in its place since"
succeed() { "$WORK/root/usr/bin/dfs-mount" -o "config=$etc/client.toml" --pid-file "$WORK/turn-$1.pid" "$MNT" || fail "not mounted, turn $1"; }
stays() { # PID
    wait_for 30 gone "$1" || fail "dfs-mount does not end"
    mounted && [[ $(cat "$MNT/late") == late ]] || fail "it took the mount of its successor away"
}
succeed 0
old=$(cat "$WORK/turn-0.pid")
exec 9<"$MNT/late"
"$WORK/root/usr/sbin/umount.fuse.dfs" "$MNT" -l
succeed 1 9<&-
exec 9<&-
stays "$old"
for n in {2..6}; do
    old=$(cat "$WORK/turn-$((n - 1)).pid")
    kill -TERM "$old"
    succeed "$n"
    stays "$old"
done
"$WORK/root/usr/sbin/umount.fuse.dfs" "$MNT"

step "a dfs-mount that was killed comes back by its unit, and leaves no dead mount when it is not to"
as_the_unit() { # KEY: runs its lines as systemd does
    local line
    while read -r line; do
        line=${line//\/%I/$MNT}
        line=${line//\$\$/\$}
        bash -c "${line#-}" || [[ $line == -* ]] || return 1
    done < <(sed -n "s/^$1=//p" "$WORK/root/usr/lib/systemd/system/dfs-mount@.service")
}
for name in first second; do
    as_the_unit ExecStartPre || fail "it does not come as far as dfs-mount"
    start $name "$WORK/root/usr/bin/dfs-mount" --foreground -o "config=$etc/client.toml" "$MNT" || { cat "$WORK/$name.log"; fail "dfs-mount was not ready"; }
    [[ $(cat "$MNT/late") == late ]] || fail "it is not what was mounted before"
    as_the_unit ExecStopPost
    mounted || fail "a mount that works was taken away"
    kill -KILL "$(cat "$WORK/$name.pid")"
    wait_for 10 gone "$(cat "$WORK/$name.pid")" || fail "dfs-mount does not die"
done
as_the_unit ExecStopPost
! mounted || fail "a dead mount stays behind"

step "umount(8) without the helper, and then SIGTERM, as when a machine goes down: nothing is lost"
"$WORK/root/usr/bin/dfs-mount" -o "config=$etc/client.toml" --pid-file "$WORK/down.pid" --log-file "$WORK/down.log" "$MNT"
pid=$(cat "$WORK/down.pid")
mkdir "$MNT/down"
for n in {1..200}; do echo "$n" >"$MNT/down/$n"; done
# What is not committed by now is still to be written when the signal comes.
"$FREEZE" "${daemons[0]}"
status=0
{ timeout 20 umount -i -c "$MNT" && wait_for 10 grep -q 'INFO unmounted' "$WORK/down.log"; } || status=$?
kill -TERM "$pid"
kill -CONT "${daemons[0]}"
((status == 0)) || fail "not unmounted while the master stands still"
wait_for 30 gone "$pid" || fail "dfs-mount does not end"
dfs --masters "127.0.0.1:$master_port" cat /down/{1..200} | cmp - <(seq 200) || fail "what was written before umount is lost"

step "SIGTERM stops the daemons cleanly"
stop_daemons || fail "a daemon does not stop"
