# Shared by the scenarios: a cluster of the real programs in a directory of its own, gone when the scenario ends.
# shellcheck shell=bash
set -euo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
export DFS_BIN_DIR=${DFS_BIN_DIR:-${CARGO_TARGET_DIR:-$ROOT/target}/release}
export PATH=$DFS_BIN_DIR:$PATH
# DFS_TEST_DIR: a disk with room; the temporary directory may be small.
WORK=$(mktemp -d "${DFS_TEST_DIR:-/var/tmp}/dfs-test.XXXXXX")
HOME_DIR=$WORK/home
MNT=$WORK/mnt
FREEZE=$ROOT/tests/harness/freeze
export GIT_CONFIG_GLOBAL=$WORK/gitconfig GIT_CONFIG_NOSYSTEM=1
export XDG_CONFIG_HOME=$WORK/xdg XDG_STATE_HOME=$WORK/state
export DFS_NO_GATEWAY=1
mkdir "$MNT"
# For the settings of a master: the root directory belongs to the user who runs the scenario.
ROOT_OWNER="root_uid = $EUID"$'\n'"root_gid = $(id -g)"
git config --file "$GIT_CONFIG_GLOBAL" user.name test
git config --file "$GIT_CONFIG_GLOBAL" user.email test@example.net

at_end() { :; }   # what a scenario has to clean up besides
cleanup() {
    local status=$?
    cd /
    at_end || true
    if ((status != 0)) && [[ -d $HOME_DIR/log ]]; then
        echo "--- last lines of the logs"
        tail -n 15 "$HOME_DIR"/log/*.log || true
    fi
    [[ ! -d $HOME_DIR ]] || "$ROOT/scripts/quickstart" --down --force --home "$HOME_DIR" >/dev/null 2>&1 || true
    rm -rf --one-file-system "$WORK"
    exit "$status"
}
trap cleanup EXIT
trap 'exit 130' INT TERM

up() { need_fuse; "$ROOT/scripts/quickstart" --home "$HOME_DIR" "$@" "$MNT" >"$WORK/up.log" 2>&1 || { cat "$WORK/up.log"; fail "quickstart failed"; }; }
down() { "$ROOT/scripts/quickstart" --down --home "$HOME_DIR" >"$WORK/down.log" 2>&1 || { cat "$WORK/down.log"; fail "quickstart --down failed"; }; }
fail() { echo "FAIL: $*" >&2; exit 1; }
step() { echo "- [$SECONDS s] $*"; }

# scripts/test counts and names every SKIP line, and fails on one in CI.
skip_step() { echo "SKIP: $*"; }
skip() { skip_step "$@"; exit 77; }
need_root() { ((EUID == 0)) || skip "needs root: $*"; }
need_fuse() { [[ -r /dev/fuse && -w /dev/fuse ]] || skip "needs access to /dev/fuse"; need fusermount3 "package fuse3"; }
# For a step that needs root: `if as_root WHAT; then`.
as_root() { ((EUID == 0)) || { skip_step "needs root: $*"; return 1; }; }

# The first value in `scripts/test full` and in a scenario that is run by hand, the second in the gate.
size() { # FULL SHORT
    if [[ ${DFS_TEST_SIZE:-full} == short ]]; then echo "$2"; else echo "$1"; fi
}
# For scenarios that wait for sessions to expire, before `up`. DFS_SESSION_TTL: their lifetime in seconds (20; 7 in the gate).
short_sessions() { export DFS_MASTER_SETTINGS="session_ttl_s = ${DFS_SESSION_TTL:-$(size 20 7)}"; }

# A command must succeed and print nothing: `[[ -z $(COMMAND) ]]` would also hold when it fails.
prints_nothing() { # COMMAND…
    local output
    output=$("$@") || return
    [[ -z $output ]] || { head -n 20 <<<"$output"; return 1; }
}

# Reports a verbose run of Python's unittest, which exits 0 also when it has run nothing or skipped tests.
unittest_summary() { # LOG
    grep -E '^Ran [1-9]' "$1" || fail "no test ran: $(cat "$1")"
    sed -n "s/^\(.*\)\bskipped ['\"]\(.*\).$/SKIP: \1\2/p" "$1"
}

pid() { cat "$HOME_DIR/run/$1.pid"; }

# Kills daemons of this home as a crash would.
crash() { # NAME…
    local name
    for name in "$@"; do kill -KILL "$(pid "$name")"; done
    for name in "$@"; do wait_for 10 gone "$(pid "$name")" || fail "$name does not die"; done
}
# A process that nobody has reaped yet has ended, too, when its last thread has: one that waits for a disk keeps its ports and locks.
gone() {
    local stat tasks
    { read -r stat <"/proc/$1/stat"; } 2>/dev/null || return 0
    tasks=("/proc/$1/task"/*)
    [[ ${stat##*) } == [ZX]* ]] && ((${#tasks[@]} <= 1))
}

# Waits until a command succeeds, at most SECONDS.
wait_for() { # SECONDS COMMAND…
    local deadline=$((SECONDS + $1))
    shift
    until "$@"; do
        ((SECONDS < deadline)) || return 1
        sleep 0.05
    done
}

# Like wait_for, for a condition that is costly to test and stays true once it holds. The pauses grow from 0.1 to 0.9 s.
wait_gently() { # SECONDS COMMAND…
    local deadline=$((SECONDS + $1)) tenths=0
    shift
    until "$@"; do
        ((SECONDS < deadline)) || return 1
        tenths=$((tenths < 9 ? tenths + 1 : 9))
        sleep "0.$tenths"
    done
}

# A port that nobody uses, and that no outgoing connection takes before it is listened on: the kernel gives these higher ones.
free_port() {
    python3 -c '
import random, socket
while True:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", random.randrange(10000, 30000)))
        except OSError:
            continue
        print(probe.getsockname()[1])
        break'
}

# A command must fail with a status and say one line that matches.
refused() { # STATUS PATTERN COMMAND…
    local wanted=$1 pattern=$2 status=0 output lines
    shift 2
    output=$(timeout 60 "$@" 2>&1) || status=$?
    ((status == wanted)) || fail "'$*' ended with $status instead of $wanted: $output"
    lines=$(printf '%s\n' "$output" | grep -c .)
    ((lines == 1)) || fail "'$*' said $lines lines instead of one: $output"
    grep -qE -- "$pattern" <<<"$output" || fail "'$*' said '$output', which does not match '$pattern'"
    step "refused ($wanted): $output"
}

# A source tree of 20 files in each of 200 directories (40 in the gate), the same every time: sizes from 0 to some 60 KiB, links and modes.
TREE_DIRECTORIES=$(size 200 40)
make_tree() { # DIR
    python3 - "$1" "$TREE_DIRECTORIES" <<'PY'
import os, random, sys
top, rng = sys.argv[1], random.Random(4000)
for d in range(int(sys.argv[2])):
    path = os.path.join(top, f"pkg{d % 20}", f"mod{d}")
    os.makedirs(path)
    for f in range(20):
        size = rng.choice([0, 17, 300, 1500, 4096, 9000, 20000, 60000])
        name = os.path.join(path, f"file{f}.rs")
        with open(name, "wb") as out:
            out.write(rng.randbytes(size))
        os.chmod(name, rng.choice([0o644, 0o600, 0o755]))
        os.utime(name, ns=(1_500_000_000_123_456_789, 1_500_000_000_000_000_000 + d * 1_000_000_007))
    os.symlink("file0.rs", os.path.join(path, "link"))
    os.link(os.path.join(path, "file1.rs"), os.path.join(path, "hard"))
PY
}

# in_namespaces SECONDS NAME ARGUMENT...: runs tests/cluster/NAME.py WORK ARGUMENT..., which makes network namespaces and removes them,
# also when the scenario is ended. When it fails, says what the daemons and mounts complained of. DFS_KEEP: where their logs are kept.
in_namespaces() {
    local seconds=$1 name=$2 log
    shift 2
    need_root "network namespaces"; need_fuse
    mkdir "$WORK/$name"
    python=
    at_end() {
        [[ -z $python ]] || ! kill -TERM "$python" 2>/dev/null || wait "$python" || true
    }
    PYTHONDONTWRITEBYTECODE=1 timeout --kill-after=60 "$seconds" python3 "$ROOT/tests/cluster/$name.py" "$WORK/$name" "$@" &
    python=$!
    if wait "$python"; then
        python=
        return
    fi
    python=
    for log in "$WORK/$name"/log/*.log; do
        echo "--- $log"
        grep -E 'WARN|ERROR|panic' "$log" | tail -n 12 || true
    done
    [[ -z ${DFS_KEEP:-} ]] || { cp -r "$WORK/$name/log" "$DFS_KEEP"; echo "logs: $DFS_KEEP"; }
    fail "$name $*"
}

# need PROGRAMS WHERE: skips the scenario unless they are installed.
need() {
    local program
    for program in $1; do
        command -v "$program" >/dev/null || skip "$program is missing ($2)"
    done
}
