#!/usr/bin/env bash
# Runs in the guest of ../test_old_kernel.py: starts a cluster with two mounts, and prints a RESULT line for
# each step. The host judges them.
. "$(dirname "${BASH_SOURCE[0]}")/../../../cluster/lib.sh"
. "$ROOT/settings"
STEP_SECONDS=1200
SECOND=$WORK/second
LOG=$WORK/step.log
at_end() { umount "$SECOND" 2>/dev/null || umount -l "$SECOND" 2>/dev/null || true; }

# The number in the first match in $LOG, or 0.
count() { # PATTERN
    grep -aoE -m 1 "$1" "$LOG" | grep -oE '[0-9]+' || echo 0
}

report() { # STEP PASSED FAILED SKIPPED STATUS
    printf '\nRESULT %s: %s passed, %s failed, %s skipped, status %s\n' "$@"
    (($5 == 0)) || failed=1
}

run_pjdfstest() {
    local status=0
    mkdir "$WORK/other" "$MNT/pjdfstest"
    # Its tests act as other users, who must reach the directory.
    chmod 755 "$WORK" "$MNT" "$MNT/pjdfstest"
    cat >"$WORK/pjdfstest.toml" <<TOML
[features]
secondary_fs = "$WORK/other"
posix_fallocate = {}
utimensat = {}
rename_ctime = {}
utime_now = {}

[settings]
naptime = 0.001
allow_remount = false

[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"], ["bin", "bin"]]
TOML
    timeout --kill-after=10 "$STEP_SECONDS" pjdfstest -c "$WORK/pjdfstest.toml" -p "$MNT/pjdfstest" >"$LOG" 2>&1 || status=$?
    ((status == 0)) || { grep -a -m 20 -A 6 FAILED "$LOG" || tail -n 20 "$LOG"; }
    sed -i '/^Summary: /!d' "$LOG"
    report pjdfstest "$(count '[0-9]+ passed')" "$(count '[0-9]+ failed')" "$(count '[0-9]+ skipped')" "$status"
}

run_unittest() { # STEP FILE TEST…
    local status=0 failures skipped
    timeout --kill-after=10 "$STEP_SECONDS" python3 -B "$ROOT/tests/$2" "$MNT" "$SECOND" "${@:3}" 2>&1 |
        tee "$LOG" || status=$?
    sed -i -E '/^(Ran [0-9]+ test|OK|FAILED \()/!d' "$LOG"
    failures=$(($(count 'failures=[0-9]+') + $(count 'errors=[0-9]+')))
    skipped=$(count 'skipped=[0-9]+')
    report "$1" $(($(count '^Ran [0-9]+') - failures - skipped)) "$failures" "$skipped" "$status"
}

# These tests start their own cluster.
run_pytest() { # STEP SELECTION
    local status=0
    PYTHONPATH=$ROOT/python timeout --kill-after=10 "$STEP_SECONDS" python3 -B -m pytest \
        --disable-plugin-autoload "$ROOT/tests/scenarios/mount/test_$1.py" \
        -k "$2" 2>&1 | tee "$LOG" || status=$?
    sed -i '$!d' "$LOG"
    report "$1" "$(count '[0-9]+ passed')" "$(count '[0-9]+ failed')" "$(count '[0-9]+ skipped')" "$status"
}

step "guest: Linux $(uname -r), mount options: ${DFS_MOUNT_OPTIONS:-none}"
options=(${DFS_MOUNT_OPTIONS:+-o "$DFS_MOUNT_OPTIONS"})
up --chunkds 1 "${options[@]}"
. "$HOME_DIR/cluster.env"
[[ $(dfs --json status) =~ \"authentication\":\ ?\"required\" ]] || fail "the cluster is not secure"
mkdir "$SECOND"
timeout 120 dfs-mount --log-file "$HOME_DIR/log/second.log" "${options[@]}" "$SECOND" || fail "no second mount"

failed=0
read -ra coherence_tests <<<"$DFS_COHERENCE_TESTS"
for name in $DFS_GUEST_STEPS; do
    step "guest: $name"
    case $name in
        pjdfstest) run_pjdfstest ;;
        coherence) run_unittest "$name" cluster/coherence.py "${coherence_tests[@]}" ;;
        handoff) run_unittest "$name" scenarios/mount/old_kernel/invalidation.py Handoff ;;
        mount_points) run_unittest "$name" scenarios/mount/old_kernel/invalidation.py MountPoints ;;
        takeover) run_pytest "$name" 'lock_waiters or caches_stay_coherent or open_files' ;;
        crashes) run_pytest "$name" 'only_what_has_lost_data or lost_a_lock or lost_its_flock' ;;
        direct_io) DFS_TEST_SIZE=short run_pytest "$name" 'sixteen or dsync or hide_no_chown or (no_chmod and handle)' ;;
        round_trips) run_pytest "$name" 'test_a_listing_has_each_name_once' ;;
        sizes) DFS_TEST_SIZE=short run_pytest "$name" 'root and (nothing or part or new_mode)' ;;
    esac
done
step "guest: stopping the cluster"
((failed == 0))
