#!/usr/bin/env bash
# Cargo runs this as `rustc-wrapper.sh RUSTC ARGUMENTS…` for the project's own crates, when scripts/test builds them.
# Optimising a test binary takes longer than it saves, and a Cargo profile cannot tell a test from the library that it tests.
# The simulator is the exception: it runs for minutes.
# It needs bash, because dash drops variables such as CARGO_BIN_EXE_dfs-master from the environment.
case " $* " in
    *" --crate-name sim "*) exec "$@" ;;
    *" --test "*) exec "$@" -C opt-level=0 ;;
    *) exec "$@" ;;
esac
