#!/usr/bin/env bash
# As rolling_upgrade.sh, from the programs of release e8adc1a in DFS_OLD_MOUNT_BIN_DIR.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[[ ${DFS_OLD_MOUNT_BIN_DIR:-} ]] || skip "needs the programs of e8adc1a in DFS_OLD_MOUNT_BIN_DIR"
need ip "package iproute2"
in_namespaces 900 rolling_upgrade "$DFS_OLD_MOUNT_BIN_DIR"
