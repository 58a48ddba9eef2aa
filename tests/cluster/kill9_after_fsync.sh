#!/usr/bin/env bash
# Everything is killed right after an fsync returned: every fsynced byte and name is there after the restart.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
short_sessions
# The writer that kills the cluster waits for this time-out when it exits.
up -o "timeout=$(size 60 12)"

for round in $(seq "$(size 3 1)"); do
    step "round $round"
    python3 - "$MNT" "$round" "$(pid master-1)" "$(pid chunkd-1)" "$(pid chunkd-2)" "$(pid chunkd-3)" >"$WORK/sums.$round" <<'PY'
import hashlib, os, random, signal, sys
top, seed, pids = sys.argv[1], int(sys.argv[2]), [int(p) for p in sys.argv[3:]]
rng = random.Random(seed)
for i in range(40):
    path = f"{top}/r{seed}.{i}"
    data = rng.randbytes(rng.choice([1, 100, 4096, 70_000, 3_000_000]))
    fd = os.open(path + ".tmp", os.O_CREAT | os.O_EXCL | os.O_WRONLY)
    os.write(fd, data)
    os.fsync(fd)
    os.rename(path + ".tmp", path)
    print(hashlib.sha256(data).hexdigest(), path, flush=True)
    if i < 39:
        os.close(fd)
for pid in pids:
    os.kill(pid, signal.SIGKILL)
os._exit(0)  # the last file was never closed
PY
    for name in master-1 chunkd-1 chunkd-2 chunkd-3; do wait_for 10 gone "$(pid $name)" || fail "$name lives"; done
    up
    for sums in "$WORK"/sums.*; do sha256sum --quiet -c "$sums" || fail "fsynced bytes are gone"; done
    prints_nothing find "$MNT" -name '*.tmp' || fail "a renamed name came back"
done

# A database's log: each write is synced, and its commit goes to the masters while its bytes go to the disks.
write_log() {
    python3 - "$MNT/log" "$WORK/acked" <<'PY'
import os, sys
log, acked = (os.open(path, os.O_CREAT | os.O_RDWR) for path in sys.argv[1:])
for i in range(10_000_000):
    os.pwrite(log, i.to_bytes(8, "big") * 512, i % 50 * 4096)
    os.fsync(log)
    os.pwrite(acked, b"%d" % i, 0)
PY
}
has_synced() { [[ -s $WORK/acked ]] && (($(<"$WORK/acked") >= $1)); }

for round in $(seq "$(size 2 1)"); do
    step "the client is killed between two fsyncs, $round"
    rm -f "$WORK/acked"
    write_log 2>/dev/null &
    writer=$!
    wait_for 30 has_synced 300 || fail "300 fsyncs take more than 30 s"
    crash mount
    wait "$writer" && fail "the program did not notice"
    up
    python3 - "$MNT/log" "$(<"$WORK/acked")" <<'PY' || fail "fsynced bytes are gone"
import sys
data, last = open(sys.argv[1], "rb").read(), int(sys.argv[2])
for block in range(50):
    seen = {data[at:at + 8] for at in range(block * 4096, block * 4096 + 4096, 8)}
    synced = last - (last - block) % 50
    # The one that the program did not hear of may be there, whole.
    allowed = {synced} | ({last + 1} if (last + 1) % 50 == block else set())
    assert len(seen) == 1 and int.from_bytes(seen.pop(), "big") in allowed, (block, seen, synced)
PY
done

step "the client is killed between two appends on a mount with the option sync"
down
up -o sync
rm -f "$WORK/acked"
python3 - "$MNT/appended" "$WORK/acked" 2>/dev/null <<'PY' &
import os, sys
log = os.open(sys.argv[1], os.O_CREAT | os.O_WRONLY | os.O_APPEND)
acked = os.open(sys.argv[2], os.O_CREAT | os.O_RDWR)
for i in range(1, 10_000_000):
    os.write(log, i.to_bytes(8, "big"))
    os.pwrite(acked, b"%d" % i, 0)
PY
writer=$!
wait_for 30 has_synced 300 || fail "300 synced appends take more than 30 s"
crash mount
wait "$writer" && fail "the program did not notice"
up
python3 - "$MNT/appended" "$(<"$WORK/acked")" <<'PY' || fail "synced appends are gone"
import sys
data, last = open(sys.argv[1], "rb").read(), int(sys.argv[2])
# The one that the program did not hear of may be there.
count = len(data) // 8
assert count in (last, last + 1) and data == b"".join(i.to_bytes(8, "big") for i in range(1, count + 1)), (len(data), last)
PY

step "a fresh mount sees the same"
down
up
for sums in "$WORK"/sums.*; do sha256sum --quiet -c "$sums" || fail "fsynced bytes are gone"; done
