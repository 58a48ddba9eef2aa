#!/usr/bin/env bash
# systemd accepts the units in deploy/ without a warning.
set -euo pipefail
deploy=$(dirname "${BASH_SOURCE[0]}")/../../deploy
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
for unit in "$deploy"/*.service; do
    name=${unit##*/}
    # The units name installed programs. A program that exists takes their place, so that only the units are judged.
    sed 's|/usr/bin/dfs[a-z-]*|/bin/true|' "$unit" >"$dir/${name/@/@mnt-dfs}"
done
status=0
warnings=$(systemd-analyze verify "$dir"/*.service 2>&1) || status=$?
[[ -z $warnings ]] || { printf '%s\n' "$warnings"; exit 1; }
exit "$status"
