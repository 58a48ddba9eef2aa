#!/usr/bin/env bash
# garbage.sh against a cluster that requires authentication.
OPEN='' exec "$(dirname "${BASH_SOURCE[0]}")/garbage.sh"
