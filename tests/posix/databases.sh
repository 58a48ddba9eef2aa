#!/usr/bin/env bash
# PostgreSQL on a mount: what it has committed outlives the database's end, and the mount's, in the middle of the work.
. "$(dirname "${BASH_SOURCE[0]}")/../cluster/lib.sh"
PG=$(printf '%s\n' /usr/lib/postgresql/*/bin | tail -n 1)
need_root "it runs PostgreSQL as its own user"
need "$PG/postgres" "package postgresql-15"
short_sessions
chmod 711 "$WORK"   # the user postgres has to pass
up
DATA=$(realpath "$MNT")/data
SOCKETS=$WORK/sockets
install -d -o postgres "$SOCKETS"
install -d -o postgres -m 700 "$DATA"

as() { (cd / && exec runuser -u postgres -- "$@"); }
sql() { as psql -h "$SOCKETS" -XAtq -c "$1" work; }
start() {
    rm -f "$DATA/postmaster.pid" "$SOCKETS"/.s.*   # it has ended; if nobody has reaped it, it looks alive
    as "$PG/pg_ctl" -D "$DATA" -l "$SOCKETS/log" -o "-k $SOCKETS -c listen_addresses=''" -t 60 -w start >/dev/null || { tail "$SOCKETS/log"; fail "PostgreSQL does not start"; }
}
# All of its processes: only the first one has the directory in its command line, but each works there.
processes() {
    local pid
    for pid in $(pgrep -u postgres); do
        [[ $(readlink "/proc/$pid/cwd") != "$DATA" ]] || echo "$pid"
    done
}
kill_all() { processes | xargs -r kill -KILL 2>/dev/null || true; }
ended() { [[ ! $(processes) ]]; }
at_end() { kill_all; }

# Works for a while and is interrupted; the file says how many transactions were acknowledged.
work_until() { # COMMAND…
    as pgbench -h "$SOCKETS" -n -c 4 -j 2 -T 60 -P 1 work >"$SOCKETS/said" 2>&1 &
    local worker=$!
    committed() { (($(sql 'select count(*) from pgbench_history') > $1)); }
    wait_for 60 committed $(($(sql 'select count(*) from pgbench_history') + $(size 1000 200))) || fail "it does not get on"
    sql 'select count(*) from pgbench_history' >"$SOCKETS/count"
    "$@"
    wait "$worker" || true
    kill_all
    wait_for 30 ended || fail "PostgreSQL does not end"
}
right() {
    (($(sql 'select count(*) from pgbench_history') >= $(<"$SOCKETS/count"))) || fail "committed transactions are gone"
    local sums='select (select sum(abalance) from pgbench_accounts) = s and (select sum(bbalance) from pgbench_branches) = s from (select sum(delta) s from pgbench_history) h'
    [[ $(sql "$sums") == t ]] || fail "half of a transaction is there"
    as "$PG/pg_amcheck" -h "$SOCKETS" --install-missing --heapallindexed work || fail "an index is damaged"
}

step "a database is made and filled"
as "$PG/initdb" -D "$DATA" --data-checksums --auth trust --no-instructions >"$WORK/initdb" 2>&1 || { cat "$WORK/initdb"; fail "initdb"; }
start
as createdb -h "$SOCKETS" work
as pgbench -h "$SOCKETS" -i -q -s "$(size 2 1)" work 2>"$WORK/init" || { cat "$WORK/init"; fail "pgbench -i"; }

step "the database is killed while four clients commit"
work_until kill_all
start
right

step "the mount is killed while four clients commit"
work_until crash mount
umount -l "$MNT"
up
start
right

step "it is stopped, and every page has the right checksum"
as "$PG/pg_ctl" -D "$DATA" -m fast -w stop >/dev/null
as "$PG/pg_checksums" -D "$DATA" --check | grep -E 'Blocks|Bad'
