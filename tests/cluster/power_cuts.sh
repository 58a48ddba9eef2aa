#!/usr/bin/env bash
# Power cuts against a master's real storage, under load: every acknowledged change survives, and fsck is clean.
# DFS_SEED repeats the random choices of a failed run, though not its timing.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[[ -e /dev/loop-control ]] || skip "needs loop devices"
need "ip mkfs.ext4" "packages iproute2, e2fsprogs"
in_namespaces 1100 power_cuts "$(size 100 5)" ${DFS_SEED:+"$DFS_SEED"}
