# For scenarios that start masters (m1, m2, ...) and chunk daemons (c1, c2, ...) one by one, from settings files in $WORK.
# Source it after lib.sh.
# shellcheck shell=bash
declare -A PID ADDRESS
mkdir -p "$HOME_DIR/log"
head -c 32 /dev/urandom | base64 >"$WORK/key"
export DFS_CLUSTER_KEY_FILE=$WORK/key

at_end() {
    local name
    ! grep -qF " $MNT " /proc/mounts || umount -l "$MNT"
    for name in "${!PID[@]}"; do stop KILL "$name"; done
}

configure_master() { # NAME SETTINGS
    ADDRESS[$1]=${ADDRESS[$1]:-127.0.0.1:$(free_port)}
    printf 'id = %s\nlisten = "%s"\ndata = "%s"\ncluster_key_file = "%s"\nreserve = "8MiB"\n%s\n' \
        "${1#m}" "${ADDRESS[$1]}" "$WORK/$1" "$WORK/key" "$ROOT_OWNER"$'\n'"$2" >"$WORK/$1.toml"
}

configure_chunkd() { # NAME [SECOND_DIRECTORY]; its masters are DFS_MASTERS
    ADDRESS[$1]=${ADDRESS[$1]:-127.0.0.1:$(free_port)}
    printf 'listen = "%s"\nmasters = ["%s"]\ndata = ["%s"%s]\ncluster_key_file = "%s"\nhost = "%s"\nreserve = "8MiB"\n' \
        "${ADDRESS[$1]}" "${DFS_MASTERS//,/\",\"}" "$WORK/$1" "${2:+, \"$2\"}" "$WORK/key" "$1" >"$WORK/$1.toml"
}

start_from() { # PROGRAM_DIRECTORY NAME...; each log begins empty
    local bin=$1 name program
    shift
    for name; do
        program=dfs-chunkd
        [[ $name != m* ]] || program=dfs-master
        : >"$HOME_DIR/log/$name.log"
        RUST_LOG=info "$bin/$program" --config "$WORK/$name.toml" >>"$HOME_DIR/log/$name.log" 2>&1 &
        PID[$name]=$!
    done
}
start() { start_from "$DFS_BIN_DIR" "$@"; }

stop() { # SIGNAL NAME...
    local signal=$1 name
    shift
    for name; do kill "-$signal" "${PID[$name]}" 2>/dev/null || true; done
    for name; do
        wait_for 30 gone "${PID[$name]}" 2>/dev/null || fail "$name does not stop"
        wait "${PID[$name]}" 2>/dev/null || true
        unset "PID[$name]"
    done
}

mount_from() { # PROGRAM_DIRECTORY
    RUST_LOG=info "$1/dfs-mount" --foreground "$MNT" >"$HOME_DIR/log/mount.log" 2>&1 &
    PID[mount]=$!
    wait_for 30 mountpoint -q "$MNT" || fail "not mounted"
}

is_ready() { dfs --timeout 2 status --ready "$1" 2>/dev/null; }
ready() { wait_for 30 is_ready "$1" || fail "$1 chunk daemons are not up: $(dfs status 2>&1)"; }
logs() { wait_for 30 grep -qE -- "$2" "$HOME_DIR/log/$1.log" || fail "$1 does not log '$2'"; }
status_matches() { [[ $(dfs --timeout 2 status 2>&1) =~ $1 ]]; }
shows() { wait_for 30 status_matches "$1" || fail "the status does not show '$1': $(dfs status 2>&1)"; }
status_of() { dfs status --json | python3 -c "import json, sys; s = json.load(sys.stdin); print($1)"; }
node_of() { printf '%016x' "$(sed -n 's/^node = //p' "$WORK/$1/IDENTITY")"; }
checksums() { (cd "$1" && find . -type f ! -name LOCK -print0 | sort -z | xargs -0 sha256sum); }

put_files() { # NAME...
    local name
    mkdir -p "$WORK/files"
    for name; do
        head -c 300000 /dev/urandom >"$WORK/files/$name"
        dfs -q put "$WORK/files/$name" "/$name"
    done
}
files_are_whole() {
    local file
    for file in "$WORK"/files/*; do
        dfs --timeout 20 cat "/${file##*/}" | cmp - "$file" || fail "/${file##*/} is lost or wrong"
    done
}
