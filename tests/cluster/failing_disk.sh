#!/usr/bin/env bash
# The disk under a master's data directory fails a sync: the program ends with status 1 and one line, and when it is started again, on a
# disk that works, everything is there that it had acknowledged.
# The disk is a loop device whose sparse file lies on a tmpfs: when that one is full, what the file system believes to have room for
# cannot be written, and fdatasync says so.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
need_root "it mounts a loop device"
need mke2fs "package e2fsprogs"
short_sessions
MEDIUM=$WORK/medium DATA=$WORK/disk
master='' count=0
at_end() {
    [[ ! $master ]] || kill -KILL "$master" 2>/dev/null || true
    ! mountpoint -q "$DATA" || umount -l "$DATA"
    ! mountpoint -q "$MEDIUM" || umount -l "$MEDIUM"
}
mkdir "$MEDIUM" "$DATA"
mount -t tmpfs -o size=64m dfs-test "$MEDIUM"
truncate -s 1G "$MEDIUM/image"
mke2fs -q -t ext4 "$MEDIUM/image"
mount -o loop,errors=continue "$MEDIUM/image" "$DATA" 2>/dev/null || skip "needs loop devices"

PORT=$(free_port)
export DFS_MASTERS=127.0.0.1:$PORT
head -c 32 /dev/urandom | base64 >"$WORK/key"
cat >"$WORK/master.toml" <<TOML
id = 1
listen = "$DFS_MASTERS"
data = "$DATA/master"
cluster_key_file = "$WORK/key"
reserve = "8MiB"
$DFS_MASTER_SETTINGS
TOML
ready() { dfs status --ready 0 2>/dev/null; }
start() {
    dfs-master --config "$WORK/master.toml" 2>"$1" &
    master=$!
    wait_for 30 ready || { cat "$1"; fail "the master does not start"; }
}
make() { # SECONDS
    dfs mkdir --timeout "$1" "/d$((count + 1))" 2>"$WORK/refused" && count=$((count + 1))
}

start "$WORK/first"
for _ in 1 2 3 4 5; do make 30 || fail "no directory: $(cat "$WORK/refused")"; done
dd if=/dev/zero of="$MEDIUM/filler" bs=64K 2>/dev/null || true
for ((i = 0; i < 2000; i++)); do make 5 || break; done
((i < 2000)) || fail "2000 directories were made on a disk that fails"
step "$count directories were acknowledged, then: $(cat "$WORK/refused")"
wait_for 10 gone "$master" || fail "the master goes on after a failed sync"
status=0
wait "$master" || status=$?
((status == 1)) || fail "the master ended with $status instead of 1"
(($(grep -c '^dfs-master: ' "$WORK/first") == 1)) || { cat "$WORK/first"; fail "not one line"; }
grep '^dfs-master: ' "$WORK/first" | tee "$WORK/line"
# ext4 turns read-only when its own journal is the first to fail.
grep -qE 'No space left|Input/output error|Read-only file system' "$WORK/line" || fail "the line does not say why"

# The disk that works is a copy of what the other one has taken. The old mount is of no use: ext4 answers EIO to whoever reads a block that
# it could not write (Linux 7.3), and somebody's mount namespace may keep it alive.
umount -l "$DATA"
cp --sparse=always "$MEDIUM/image" "$WORK/image"
mount -o loop "$WORK/image" "$DATA" || fail "the copy of the disk cannot be mounted"
start "$WORK/second"
for ((i = 1; i <= count; i++)); do echo "d$i"; done | sort >"$WORK/wanted"
dfs ls / | sort >"$WORK/there"
prints_nothing comm -23 "$WORK/wanted" "$WORK/there" || fail "lost: $(comm -23 "$WORK/wanted" "$WORK/there" | tr '\n' ' ')"
count=$((count + 1))
# The last client did not say goodbye: what it may have cached waits until its session has expired.
make 60 || fail "no directory after the restart: $(cat "$WORK/refused")"
dfs fsck --cluster-key-file "$WORK/key" || fail "fsck found something"
kill -TERM "$master"
wait "$master" || fail "the master does not stop as it should"
master=''
