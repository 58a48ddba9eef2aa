#!/usr/bin/env bash
# Power cuts against a master's real storage, under load: every acknowledged change survives, and fsck is clean.
# DFS_SEED repeats the random choices of a failed run, though not its timing.
# shellcheck source=tests/cluster/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
unshare --net --uts true 2>/dev/null || { echo "SKIP: needs root, for a network namespace"; exit 77; }
[[ -e /dev/loop-control ]] || { echo "SKIP: the kernel has no loop devices"; exit 77; }
need "ip mkfs.ext4" "Debian: iproute2, e2fsprogs"
cuts=100
[[ ${DFS_TEST_SIZE:-full} == full ]] || cuts=5
in_namespaces 1100 power_cuts "$cuts" ${DFS_SEED:+"$DFS_SEED"}
