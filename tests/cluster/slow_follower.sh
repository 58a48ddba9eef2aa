#!/usr/bin/env bash
# A follower behind a link of 5 Mbit/s with a round trip of 250 ms catches up, by the log and by a snapshot, and little is sent twice.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
. "$ROOT/tests/cluster/master_group_lib.sh"
need_fuse
ATTRIBUTE_BYTES=40000
# The full size is more than the socket buffers hold.
ATTRIBUTES=$(size 500 60)

# With SNAPSHOTS, a directory, it goes on until two snapshots are there and one has all the attributes.
fill() { # [SNAPSHOTS]
    dfs-mount --foreground -o dirsync "$MNT" >"$WORK/log/mount.log" 2>&1 &
    PIDS[mount]=$!
    wait_for 30 mountpoint -q "$MNT" || fail "not mounted"
    python3 - "$MNT" "$ATTRIBUTES" "$ATTRIBUTE_BYTES" "$@" <<'PY'
import contextlib, glob, os, sys
mount, count, size = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
for i in range(count):
    os.mkdir(f"{mount}/{i}")
for i in range(count):
    os.setxattr(f"{mount}/{i}", "user.a", os.urandom(size))
    os.fsync(fd := os.open(f"{mount}/{i}", os.O_RDONLY))
    os.close(fd)
for snapshots in sys.argv[4:]:
    for i in range(50_000):
        os.mkdir(f"{mount}/more{i}")
        with contextlib.suppress(FileNotFoundError):
            sizes = [os.path.getsize(path) for path in glob.glob(f"{snapshots}/*.snapshot")]
            if len(sizes) == 2 and max(sizes) >= count * size:
                break
PY
    fusermount3 -u "$MNT"
    stop mount
}

catch_up() { # HOW SETTINGS
    local slow behind needed=$((ATTRIBUTES * ATTRIBUTE_BYTES)) began sent snapshots
    configure 3 "$2"
    start 1 2 3
    settle
    slow=$(($(leader) % 3 + 1))
    stop "$slow"
    if [[ $1 == snapshot ]]; then fill "$WORK/master-$(leader)/snapshots"; else fill; fi
    behind=$(free_port)
    sed -i "s/^listen = .*/listen = \"127.0.0.1:$behind\"\nadvertise = \"127.0.0.1:${PORTS[$slow]}\"/" "$WORK/master-$slow.toml"
    python3 "$ROOT/tests/cluster/slow_link.py" "${PORTS[$slow]}" "$behind" 5 250 "$WORK/sent" &
    PIDS[link]=$!
    began=$SECONDS
    start "$slow"
    wait_for $((30 + 3 * needed / 625000)) all_matched || fail "master $slow does not catch up by $1: $(cat "$WORK/sent") bytes sent"
    sent=$(cat "$WORK/sent")
    step "by $1: $sent bytes sent for $needed in $((SECONDS - began)) s"
    ((sent >= needed * 9 / 10)) || fail "the data did not pass the link"
    ((sent <= needed * 3 / 2)) || fail "much was sent twice"
    snapshots=$(find "$WORK/master-$slow/snapshots" -name '*.snapshot' | wc -l)
    [[ $1 == log && $snapshots == 0 || $1 == snapshot && $snapshots != 0 ]] || fail "by $1, but it has $snapshots snapshots"
}

catch_up log ""
catch_up snapshot "snapshot_every = 100"
echo "PASS"
