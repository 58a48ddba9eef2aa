# just check | test | sim | bench

check:
    scripts/test full check

test *ARGS:
    scripts/test {{ARGS}}

sim seed="1":
    DFS_SIM_SEED={{seed}} cargo test -p dfs-tests --test sim

bench *ARGS:
    scripts/bench {{ARGS}}
