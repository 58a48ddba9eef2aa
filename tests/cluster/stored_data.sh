#!/usr/bin/env bash
# Data that earlier releases stored (tests/fixtures/) opens whole, from the data directories and from a backup file.
# shellcheck source=tests/cluster/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
unshare --net --uts true 2>/dev/null || { echo "SKIP: needs root, for a network namespace"; exit 77; }
need "ip xz" "Debian: iproute2, xz-utils"
in_namespaces 600 stored_data
