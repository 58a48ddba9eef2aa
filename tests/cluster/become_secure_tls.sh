#!/usr/bin/env bash
# become_secure.sh for a cluster that has `tls = true`.
DFS_TLS=true exec "$(dirname "${BASH_SOURCE[0]}")/become_secure.sh"
