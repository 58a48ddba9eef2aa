#!/usr/bin/env bash
# The disk of a master's data directory is full: changes get ENOSPC, reads go on, nothing is lost, no master ends, and changes are
# taken again by themselves when there is room. Of three masters it takes two full disks before a program notices anything.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
need_root "it mounts small tmpfs"
at_end() {
    local n
    "$ROOT/scripts/quickstart" --down --force --home "$HOME_DIR" >/dev/null 2>&1 || true
    for n in 1 2 3; do ! mountpoint -q "$HOME_DIR/data/master-$n" || umount "$HOME_DIR/data/master-$n"; done
}

small_disks() { # COUNT: gives each master's data directory a file system that holds all that is made here, and little more
    local n
    down
    for ((n = 1; n <= $1; n++)); do
        mv "$HOME_DIR/data/master-$n" "$HOME_DIR/data/old-$n"
        mkdir "$HOME_DIR/data/master-$n"
        mount -t tmpfs -o size=160m,mode=700 dfs-test "$HOME_DIR/data/master-$n"
        cp -a "$HOME_DIR/data/old-$n/." "$HOME_DIR/data/master-$n/"
        rm -r "$HOME_DIR/data/old-$n"
        sed -i '1i reserve = "8MiB"' "$HOME_DIR/conf/master-$n.toml"
    done
    up
}
# Takes what is free now, and not what the master gives up then to go on with.
fill() {
    local free
    free=$(df -B64K --output=avail "$HOME_DIR/data/master-$1" | tail -n 1)
    dd if=/dev/zero of="$HOME_DIR/data/master-$1/filler" bs=64K count="$((free))" 2>/dev/null || true
}
empty() { rm -f "$HOME_DIR/data/master-$1/filler"; }
# What a program sees that makes a file, writes, fsyncs and renames it: "ok", or the errno's name.
try() { # NAME
    timeout 60 python3 - "$MNT/$1" <<'PY'
import errno, os, sys
try:
    with open(sys.argv[1] + ".new", "w") as file:
        file.write(sys.argv[1])
        file.flush()
        os.fsync(file.fileno())
    os.rename(sys.argv[1] + ".new", sys.argv[1])
    print("ok")
except OSError as error:
    print(errno.errorcode[error.errno])
PY
}
count=0
put() { # makes a file that must be there from now on
    local seen
    count=$((count + 1))
    seen=$(try "f$count")
    [[ $seen == ok ]] || fail "f$count: $seen"
}
whole() {
    local n
    for ((n = 1; n <= count; n++)); do
        [[ $(cat "$MNT/f$n") == "$MNT/f$n" ]] || fail "f$n is lost or has other bytes"
    done
}
full() { [[ $(try full) == ENOSPC ]]; }
roomy() { [[ $(try roomy) == ok ]]; }
leader() { dfs status --json | python3 -c 'import json, sys; print(next(m["id"] for m in json.load(sys.stdin)["masters"] if m["leader"]))'; }
has_leader() { leader >/dev/null 2>&1; }

up
. "$HOME_DIR/cluster.env"
export DFS_MASTERS
small_disks 1
for _ in 1 2 3 4 5; do put; done
before=$(pid master-1)
# A program that has a file open all the while: it writes when the disk is full.
timeout 300 python3 - "$MNT/open" "$WORK/go" >"$WORK/open.out" <<'PY' &
import errno, os, sys, time
file = os.open(sys.argv[1], os.O_CREAT | os.O_WRONLY)
print("open", flush=True)
while not os.path.exists(sys.argv[2]):
    time.sleep(0.01)
try:
    os.write(file, b"more")
    os.fsync(file)
    print("ok")
except OSError as error:
    print(errno.errorcode[error.errno])
PY
writer=$!
wait_for 20 grep -qs open "$WORK/open.out" || fail "no file was opened"
# One that is told of its changes before the masters make them. They are refused: whoever syncs or changes the directory next hears of it.
cat >"$WORK/early.py" <<'PY'
import errno, os, sys, time
top, go = sys.argv[1:]
def result(call, *arguments):
    try:
        call(*arguments)
        return "ok"
    except OSError as error:
        return errno.errorcode[error.errno]
for place in "synced", "changed":
    os.mkdir(f"{top}/{place}")
    for number in range(20):
        os.mkdir(f"{top}/{place}/{number}")
print("ready", flush=True)
while not os.path.exists(go):
    time.sleep(0.01)
# Who has just heard of the masters does not wait for them.
os.statvfs(top)
made = [result(os.mkdir, f"{top}/{place}/lost") for place in ("synced", "changed")]
print(*made, result(os.fsync, os.open(f"{top}/synced", os.O_RDONLY)), result(os.mkdir, f"{top}/changed/next"))
PY
turn=0
told_early() {
    local program seen top
    empty 1
    wait_for 20 roomy || fail "no changes although there is room: $(try roomy)"
    turn=$((turn + 1))
    top=$MNT/early$turn
    mkdir "$top" || fail "no directory to work in"
    : >"$WORK/early.out"
    timeout 120 python3 "$WORK/early.py" "$top" "$WORK/go-$turn" >"$WORK/early.out" &
    program=$!
    wait_for 20 grep -q ready "$WORK/early.out" || fail "no directories were made"
    fill 1
    touch "$WORK/go-$turn"
    wait "$program" || fail "the program that makes directories did not end"
    [[ ! -e $top/synced/lost && ! -e $top/changed/lost && ! -e $top/changed/next ]] || fail "a refused directory is there"
    seen=$(tail -n 1 "$WORK/early.out")
    case $seen in
    "ok ok ENOSPC ENOSPC") ;;
    # On a busy machine the masters were silent before the first one, or have refused it before the second one. After a refusal
    # programs wait for them for ten seconds.
    "ENOSPC "* | "ok ENOSPC ENOSPC ENOSPC") return 1 ;;
    *) fail "told of directories that were refused: $seen" ;;
    esac
}
wait_for 60 told_early || fail "a program always waits for the masters: $(tail -n 1 "$WORK/early.out")"
step "changes that were refused after a program was told of them: it hears of it"
wait_for 20 full || fail "a full disk: $(try full)"
for _ in 1 2 3 4 5; do
    seen=$(try full)
    [[ $seen == ENOSPC ]] || fail "a full disk: $seen"
done
whole
touch "$WORK/go"
wait "$writer" || fail "the program with the open file did not end"
[[ $(tail -n 1 "$WORK/open.out") == ENOSPC ]] || fail "fsync of an open file: $(tail -n 1 "$WORK/open.out")"
! gone "$before" || fail "the master has ended"
step "one master, no byte free: ENOSPC, reads go on"
crash master-1
up # with the full disk
whole
seen=$(try full)
[[ $seen == ENOSPC ]] || fail "a full disk after a restart: $seen"
before=$(pid master-1)
empty 1
wait_for 20 roomy || fail "no changes although there is room: $(try roomy)"
[[ $(pid master-1) == "$before" ]] && ! gone "$before" || fail "it took a restart"
put
whole
step "it was started with the full disk; with room again it takes changes"
for _ in $(seq "$(size 3 1)"); do # to and fro
    fill 1
    wait_for 20 full || fail "full again: $(try full)"
    empty 1
    wait_for 20 roomy || fail "room again: $(try roomy)"
done
put
whole
# All that is free is gone in a moment, with many changes on their way to the master's disk: some between a look for room and the write.
mkdir "$MNT/busy" || fail "no directory to work in"
timeout 120 python3 - "$MNT/busy" "$HOME_DIR/data/master-1/filler" >"$WORK/busy.out" <<'PY' || fail "the disk was not filled at once"
import errno, os, sys, threading, time
top, filler = sys.argv[1:]
made, failed, refused, stop = [], [], 0, False
def work(worker):
    global refused
    number = 0
    while not stop:
        number += 1
        try:
            name = f"{top}/{worker}-{number}"
            os.mknod(name)
            os.setxattr(name, "user.dfs", b"v" * 1500)
            made.append(name)
        except OSError as error:
            # ENOENT: the file was refused after its maker was told of it.
            if error.errno not in (errno.ENOSPC, errno.ENOENT):
                failed.append(error)
            refused += 1
            time.sleep(0.002)
workers = [threading.Thread(target=work, args=(worker,)) for worker in range(6)]
for worker in workers:
    worker.start()
for _ in range(12):
    time.sleep(0.7)
    with open(filler, "w") as file:
        for _ in range(100):
            disk = os.statvfs(filler)
            try:
                os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, disk.f_bavail * disk.f_frsize or 1)
            except OSError:
                pass
    time.sleep(0.05)
    os.remove(filler)
stop = True
for worker in workers:
    worker.join()
assert made and refused and not failed, (len(made), refused, failed)
PY
[[ $(pid master-1) == "$before" ]] && ! gone "$before" || fail "the master has ended"
wait_for 20 roomy || fail "room after all: $(try roomy)"
put
whole
step "the disk is filled at once while files are made: the master lives"
dfs fsck --cluster-key-file "$HOME_DIR/cluster.key" >/dev/null || fail "fsck"
at_end
rm -rf "$HOME_DIR"

count=0
up --masters 3
. "$HOME_DIR/cluster.env"
small_disks 3
put
declare -A started=()
for n in 1 2 3; do started[$n]=$(pid "master-$n"); done
wait_for 20 has_leader || fail "no leader"
lead=$(leader)
follower=$((lead % 3 + 1))
fill "$follower"
for _ in $(seq 20); do put; done
whole
[[ $(leader) == "$lead" ]] || fail "the leader has changed"
step "the disk of a follower is full: nobody notices"
empty "$follower"
has_room() { [[ $(df --output=avail "$HOME_DIR/data/master-$1" | tail -n 1) -gt 12000 ]]; }
wait_for 20 has_room "$follower"
put
fill "$lead"
for _ in $(seq 20); do put; done
other() { second=$(leader 2>/dev/null) && [[ $second && $second != "$lead" ]]; }
wait_for 20 other || fail "master $lead still leads, and its disk is full"
tries=$(grep -c "transferring leadership to a master with free space" "$HOME_DIR/log/master-$lead.log")
((tries <= 2)) || fail "it took $tries attempts to hand over"
for _ in $(seq 20); do put; done
whole
step "the disk of the leader is full: another one leads"
fill "$second"
wait_for 30 full || fail "two full disks of three: $(try full)"
whole
for n in 1 2 3; do ! gone "${started[$n]}" || fail "master-$n has ended"; done
step "two of three: ENOSPC"
empty "$lead"
empty "$second"
wait_for 30 roomy || fail "no changes although there is room: $(try roomy)"
put
whole
for n in 1 2 3; do ! gone "${started[$n]}" || fail "master-$n has ended"; done
caught_up() {
    dfs master ls --json | python3 -c 'import json, sys; logs = [m["matched"] for m in json.load(sys.stdin)]; sys.exit(max(logs) - min(logs) > 5)'
}
wait_for 30 caught_up || fail "they do not come together: $(dfs master ls)"
dfs fsck --cluster-key-file "$HOME_DIR/cluster.key" >/dev/null || fail "fsck"
