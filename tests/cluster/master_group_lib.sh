# For scenarios with masters only, which start and stop them one by one. Source it after lib.sh.
# shellcheck shell=bash
mkdir -p "$WORK/log"
(umask 077 && head -c 32 /dev/urandom | base64 >"$WORK/key")
export DFS_CLUSTER_KEY_FILE=$WORK/key DFS_MASTERS NO_COLOR=1
declare -A PIDS PORTS PROGRAMS

at_end() {
    ! mountpoint -q "$MNT" || fusermount3 -uz "$MNT"
    stop_all
}
show_logs() { tail -n 20 "$WORK"/log/*.log; }
fail() { show_logs >&2 || true; echo "FAIL: $*" >&2; exit 1; }

# Writes the settings of a new group. The lines of SETTINGS go into every master's file.
configure() { # MASTERS [SETTINGS]
    local id peer
    stop_all
    rm -rf "$WORK"/master-* "$WORK"/log/*
    PORTS=() PROGRAMS=() DFS_MASTERS=
    for id in $(seq "$1"); do
        until PORTS[$id]=$(free_port) && [[ ,$DFS_MASTERS, != *:${PORTS[$id]},* ]]; do :; done
        DFS_MASTERS+=${DFS_MASTERS:+,}127.0.0.1:${PORTS[$id]}
    done
    for id in $(seq "$1"); do
        {
            printf 'id = %s\nlisten = "127.0.0.1:%s"\ndata = "%s"\n' "$id" "${PORTS[$id]}" "$WORK/master-$id"
            printf 'cluster_key_file = "%s"\nreserve = "0"\n%s\n%s\n' "$WORK/key" "$ROOT_OWNER" "${2:-}"
            for peer in $(seq "$1"); do printf '[[peers]]\nid = %s\naddress = "127.0.0.1:%s"\n' "$peer" "${PORTS[$peer]}"; done
        } >"$WORK/master-$id.toml"
    done
}

# PROGRAMS[ID] names another program than dfs-master for a master.
start() { # ID…
    local id
    for id in "$@"; do
        RUST_LOG=info "${PROGRAMS[$id]:-dfs-master}" --config "$WORK/master-$id.toml" >>"$WORK/log/master-$id.log" 2>&1 &
        PIDS[$id]=$!
    done
}

stop() { # ID…
    local id
    for id in "$@"; do kill -KILL "${PIDS[$id]}" 2>/dev/null || true; done
    for id in "$@"; do
        wait "${PIDS[$id]}" 2>/dev/null || true
        unset "PIDS[$id]"
    done
}
stop_all() { stop "${!PIDS[@]}"; }

masters() { # PYTHON_EXPRESSION of the list `masters`
    local json
    json=$(dfs --timeout 2 master ls --json 2>/dev/null) || return 1
    python3 -c "import json, sys; masters = json.loads(sys.argv[1]); print($1)" "$json" 2>/dev/null
}
leader() { masters 'next(m["id"] for m in masters if m["leader"])'; }
has_leader() { leader >/dev/null; }
is_member() { [[ -e $WORK/master-$1/IDENTITY && ! -e $WORK/master-$1/JOINING ]]; }
all_matched() { [[ $(masters 'len({m["matched"] for m in masters})') == 1 ]]; }
logged() { grep -q -- "$2" "$WORK/log/master-$1.log"; } # ID PATTERN

# Waits until a master leads and all have its log and vote.
settle() {
    local id
    wait_for 30 has_leader || fail "no master leads"
    for id in "${!PORTS[@]}"; do wait_for 30 is_member "$id" || fail "master $id is still joining"; done
    wait_for 30 all_matched || fail "not all masters have the leader's log"
}

# A leads and is killed. B and C acknowledge /x and are killed. C loses its disk. A and C must serve nothing until B is back.
wipe_beside_former_leader() {
    local a b c
    a=$(leader)
    stop "$a"
    dfs --timeout 30 mkdir /x
    b=$(leader)
    c=$((6 - a - b))
    stop "$b" "$c"
    rm -rf "$WORK/master-$c"
    unset "PROGRAMS[$c]"
    start "$a" "$c"
    ! dfs --timeout 4 ls / >"$WORK/served" 2>&1 || fail "the former leader and the wiped master serve: $(cat "$WORK/served")"
    [[ -e $WORK/master-$c/JOINING ]] || fail "master $c is not joining"
    start "$b"
    settle
    stop "$b"
    dfs --timeout 30 stat /x >/dev/null || fail "/x is lost"
    start "$b"
    settle
    step "master $c, wiped, formed no majority with the former leader $a, and votes again"
}

# Replaces a master's directory with the copy that `keep_copy` made. The master must notice, and catch up.
keep_copy() { # ID
    kill -STOP "${PIDS[$1]}"
    cp -a "$WORK/master-$1" "$WORK/master-$1.copy"
    kill -CONT "${PIDS[$1]}"
}
put_copy_back() { # ID
    rm -rf "$WORK/master-$1"
    mv "$WORK/master-$1.copy" "$WORK/master-$1"
    : >"$WORK/log/master-$1.log"
    unset "PROGRAMS[$1]"
}
notices_rollback() { # ID
    wait_for 20 logged "$1" "ERROR.*data directory is older" || fail "master $1 does not notice its older directory"
    wait_for 30 logged "$1" "votes from now on" || fail "master $1 does not catch up"
    step "master $1: $(grep -o 'evidence=.*' "$WORK/log/master-$1.log")"
}
