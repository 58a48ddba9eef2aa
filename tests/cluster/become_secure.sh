#!/usr/bin/env bash
# An open cluster becomes secure one server at a time, as docs/operations/secure.md describes, while a mount keeps working.
# DFS_TLS=true: the cluster has `tls = true` from the start.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
. "$ROOT/tests/cluster/daemons_lib.sh"
need_root "takeover"
need_fuse
cd "$WORK"
tls="tls = ${DFS_TLS:-false}"
peers=''
for id in 1 2 3; do
    ADDRESS[m$id]=127.0.0.1:$(free_port)
    peers+=$'\n[[peers]]\n'"id = $id"$'\n'"address = \"${ADDRESS[m$id]}\""
done
export DFS_MASTERS=${ADDRESS[m1]},${ADDRESS[m2]},${ADDRESS[m3]}
for name in m1 m2 m3; do configure_master $name "$tls"$'\ninitial_level = 1\nreplicas = 2\nmin_replicas = 2'"$peers"; done
for name in c1 c2; do
    configure_chunkd $name
    echo "$tls" >>$name.toml
done
if [[ $tls == *true ]]; then
    dfs-master authority --config m1.toml >authority.pem
    export DFS_AUTHORITY=$WORK/authority.pem
fi
start m1 m2 m3 c1 c2
ready 2
shows 'the cluster is open'
refused 1 'has no identities' dfs access ls
dfs cluster upgrade
: >client.toml
dfs-mount -o config=client.toml --pid-file mount.pid --log-file "$HOME_DIR/log/mount.log" "$MNT"
PID[mount]=$(cat mount.pid)
mkdir files

restart_with() { # MODE NAME...
    local mode=$1 name
    shift
    for name; do
        sed -i -e "1i authentication = \"$mode\"" -e '/^authentication/d' "$name.toml"
        stop TERM "$name"
        start "$name"
        logs "$name" 'serving|attached to the master'
        ready 2
        head -c 300000 /dev/urandom >"files/$name-$mode"
        dd if="files/$name-$mode" of="$MNT/$name-$mode" bs=1M conv=fsync status=none
        dfs cat "/$name-$mode" | cmp - "files/$name-$mode" || fail "wrong after $name became $mode"
    done
}

step "accept both"
restart_with optional m1 m2 m3
for name in c1 c2; do
    dfs-master credential $name --role chunkd --out $name.credential --config m1.toml
    echo "credential = \"$WORK/$name.credential\"" >>$name.toml
done
restart_with optional c1 c2
refused 1 'credential is missing' dfs access create intruder --admin --out intruder
shows 'the cluster is open'

step "the clients get credentials"
dfs-master credential admin --out admin --config m1.toml
export DFS_CREDENTIAL=$WORK/admin
dfs access create client --out client
echo "credential = \"$WORK/client\"" >client.toml
dfs-mount --takeover "$MNT"
PID[mount]=$(cat mount.pid)
has_identity() { [[ $(dfs status --clients --json) == *'"identity": "client"'* ]]; }
wait_for 10 has_identity || fail "the mount has no identity: $(dfs status --clients)"

step "require them"
sed -i '/^cluster_key_file/d' c1.toml c2.toml
restart_with required c1 c2 m1 m2 m3
DFS_CREDENTIAL='' refused 1 'credential is missing' dfs ls /
[[ $(dfs status) != *'is open'* ]] || fail "$(dfs status)"
files_are_whole
dfs fsck --deep >/dev/null || fail "$(dfs fsck --deep 2>&1)"
