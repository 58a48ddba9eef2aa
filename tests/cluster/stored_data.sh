#!/usr/bin/env bash
# Data that earlier releases stored (tests/fixtures/) opens whole, from the data directories and from a backup file.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
need "ip xz" "packages iproute2, xz-utils"
in_namespaces 600 stored_data
