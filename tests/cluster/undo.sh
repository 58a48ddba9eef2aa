#!/usr/bin/env bash
# Snapshots, trash, versions, quotas and du, through two mounts and the CLI.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
need "ip setfacl" "packages iproute2, acl"
# Other users must reach the mounts.
chmod 755 "$WORK"
in_namespaces 900 undo
