#!/usr/bin/env bash
# What docs/SEMANTICS.md promises (tests/posix/promises.py), on a disk of the cluster's own; then what takes a restart or
# a full disk to show.
. "$(dirname "${BASH_SOURCE[0]}")/../cluster/lib.sh"
need_root "it mounts a loop device and acts as several users"
short_sessions
HOME_DIR=$WORK/disk/home
at_end() { ! mountpoint -q "$WORK/disk" || { "$ROOT/scripts/quickstart" --down --force --home "$HOME_DIR" >/dev/null 2>&1; umount "$WORK/disk"; }; }
truncate -s 3G "$WORK/disk.img"
mkfs.ext4 -q "$WORK/disk.img"
mkdir "$WORK/disk"
mount -o loop "$WORK/disk.img" "$WORK/disk"
up -o suid
chmod 755 "$WORK" "$MNT"
mkdir "$MNT/promises"
chmod 755 "$MNT/promises"
. "$HOME_DIR/cluster.env"
export DFS_MASTERS
timeout 600 python3 "$ROOT/tests/posix/promises.py" "$MNT/promises" "$@" 2>"$WORK/promises.log" || { cat "$WORK/promises.log"; fail "a promise is broken"; }
unittest_summary "$WORK/promises.log"

step "capabilities, user namespaces, bind mounts and idmapped mounts"
timeout 300 python3 -B "$ROOT/tests/posix/containers.py" "$MNT/promises" 2>"$WORK/containers.log" || { cat "$WORK/containers.log"; fail "a promise is broken"; }
unittest_summary "$WORK/containers.log"

step "a call that waits for the cluster survives a handled signal, and ends on a later SIGKILL"
PYTHONPATH=$ROOT/tests timeout 60 python3 -B - "$MNT/signalled" "$(pid master-1)" <<'PY' || fail "signals end the wrong calls"
import os, signal, subprocess, sys, time
from harness.basics import freeze
# Through libc, because Python repeats a call after EINTR.
WAITER = """
import ctypes, os, signal, sys
signal.signal(signal.SIGUSR1, lambda *_: None)
fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.write(fd, b"first")
os.fsync(fd)
os.write(fd, b" second")
print(flush=True)
input()
os.write(fd, b" third")
os._exit(ctypes.CDLL(None).fsync(fd) != 0)
"""
path, master = sys.argv[1], int(sys.argv[2])
survivor, victim = waiters = [
    subprocess.Popen([sys.executable, "-c", WAITER, f"{path}{n}"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) for n in (0, 1)]
for waiter in waiters:
    waiter.stdout.readline()
try:
    freeze(master)
    for waiter in waiters:
        waiter.stdin.write(b"\n")
    time.sleep(0.3)
    for waiter in waiters:
        waiter.send_signal(signal.SIGUSR1)
    time.sleep(0.6)
    statuses = [waiter.poll() for waiter in waiters]
    assert statuses == [None, None], f"fsync did not wait: exit statuses {statuses}"
    victim.kill()
    assert victim.wait(3) == -signal.SIGKILL
finally:
    os.kill(master, signal.SIGCONT)
assert survivor.wait(30) == 0, "fsync failed"
assert open(f"{path}0", "rb").read() == b"first second third"
PY

step "an unlinked file and its lock outlive a master's restart"
cat >"$WORK/holder.py" <<'PY'
import fcntl, os, sys
fd = os.open(os.path.join(sys.argv[1], "held"), os.O_RDWR | os.O_CREAT)
other = os.open(os.path.join(sys.argv[1], "locked"), os.O_RDWR | os.O_CREAT)
os.write(fd, b"before")
os.unlink(os.path.join(sys.argv[1], "held"))
fcntl.flock(other, fcntl.LOCK_EX)
print("ready")
input()
assert os.pread(fd, 100, 0) == b"before", "lost"
os.pwrite(fd, b" and after", 6)
os.fsync(fd)
assert os.pread(fd, 100, 0) == b"before and after" and os.fstat(fd).st_nlink == 0
print("good")
PY
coproc HOLDER { python3 -u "$WORK/holder.py" "$MNT"; }
HOLDER_IN=${HOLDER[1]} HOLDER_OUT=${HOLDER[0]} HOLDER_ID=$HOLDER_PID
read -r -t 20 -u "$HOLDER_OUT" said && [[ $said == ready ]] || fail "the holder does not begin"
crash master-1
"$ROOT/scripts/quickstart" --home "$HOME_DIR" "$MNT" >"$WORK/again.log" 2>&1 || { cat "$WORK/again.log"; fail "the master does not come back"; }
if flock --nonblock "$MNT/locked" true; then fail "the lock was lost"; fi
echo >&"$HOLDER_IN"
read -r -t 60 -u "$HOLDER_OUT" said && [[ $said == good ]] || fail "the holder lost its file"
wait "$HOLDER_ID" || fail "the holder failed"
timeout 20 flock "$MNT/locked" true || fail "the lock outlives its holder"

step "a full cluster says so and loses nothing"
head -c 1M /dev/urandom >"$WORK/kept"
cp "$WORK/kept" "$MNT/kept"
if dd if=/dev/zero of="$MNT/filler" bs=1M count=3000 conv=fsync 2>"$WORK/dd.log"; then fail "more was written than there is room for"; fi
grep -q 'No space left on device' "$WORK/dd.log" || { cat "$WORK/dd.log"; fail "another error than ENOSPC"; }
cmp "$WORK/kept" "$MNT/kept"
tells_soon() { # what comes free meanwhile is used first
    local began=$SECONDS
    count=$((count + 1))
    ! dd if=/dev/zero of="$MNT/more$count" bs=1M count=8 conv=fsync 2>"$WORK/dd.log" || return 1
    grep -q 'No space left on device' "$WORK/dd.log" && ((SECONDS - began <= 8))
}
count=0
wait_for 120 tells_soon || { cat "$WORK/dd.log"; fail "whoever writes to a full cluster is not told soon"; }
cmp "$WORK/kept" "$MNT/kept"

step "data that found no space is not read back"
timeout 60 python3 - "$MNT/kept" <<'PY' || fail "the mount shows data that the cluster does not have"
import errno, os, sys
fd = os.open(sys.argv[1], os.O_RDWR)
kept = os.pread(fd, 1 << 20, 0)
try:
    os.pwrite(fd, b"N" * len(kept), 0)
    os.fsync(fd)
except OSError as error:
    assert error.errno == errno.ENOSPC, error
else:
    sys.exit("the cluster is not full")
assert os.pread(fd, len(kept), 0) == kept
PY

step "who runs another program while there is no room hears of it himself, and nothing stands still"
timeout 60 python3 - "$MNT/spawner" <<'PY' || fail "an error went to somebody who does not look at it"
import errno, os, sys
# The other program's copy of the file is closed as it begins: by the kernel, or by itself.
for by_itself in (False, True):
    fd = os.open(f"{sys.argv[1]}{by_itself}", os.O_RDWR | os.O_CREAT)
    os.write(fd, os.urandom(8 << 20))
    actions = [(os.POSIX_SPAWN_CLOSE, fd)] if by_itself else []
    assert os.waitpid(os.posix_spawn("/bin/true", ["true"], {}, file_actions=actions), 0)[1] == 0
    try:
        os.fsync(fd)
    except OSError as error:
        assert error.errno == errno.ENOSPC, error
    else:
        sys.exit("the error is lost")
PY
timeout 20 cmp "$WORK/kept" "$MNT/kept"

step "whoever writes right after a file was removed waits for its space"
rm "$MNT/filler"
dd if=/dev/zero of="$MNT/next" bs=1M count=8 conv=fsync 2>"$WORK/dd.log" || { cat "$WORK/dd.log"; fail "there is no room although a file was removed"; }
cmp "$WORK/kept" "$MNT/kept"
