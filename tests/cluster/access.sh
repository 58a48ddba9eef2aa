#!/usr/bin/env bash
# A secure cluster as an operator makes it: init, token and join; confined mounts; renewal; a new authority; revocation.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
. "$ROOT/tests/cluster/daemons_lib.sh"
need_fuse
unset DFS_CLUSTER_KEY_FILE DFS_MASTERS
cd "$WORK"

install_server() { # NAME COMMAND...
    local name=$1 role=chunkd
    shift
    ADDRESS[$name]=127.0.0.1:$(free_port)
    dfs cluster "$@" --dir "etc-$name" --data "$name" --advertise "${ADDRESS[$name]}" >"$name.out"
    grep -q "Open TCP port ${ADDRESS[$name]#*:} " "$name.out" || fail "no port is named: $(cat "$name.out")"
    if [[ $name == m* ]]; then
        role=master
        printf 'certificate_lifetime_s = 120\nsession_ttl_s = 5\n' >>"etc-$name/master.toml"
    fi
    echo 'reserve = "8MiB"' >>"etc-$name/$role.toml"
    ln -s "etc-$name/$role.toml" "$name.toml"
    [[ ${HOLD:-} ]] || start "$name"
}
leader() { status_of 'next("m%d" % m["id"] for m in s["masters"] if m["leader"])'; }
voters() { [[ $(status_of 'sum(m["voter"] for m in s["masters"])') == "$1" ]]; }

step "three masters, two daemons and a client"
install_server m1 init --replicas 2 --encrypt
export DFS_CREDENTIAL=$WORK/etc-m1/admin.credential
refused 1 'master.toml: the file exists' dfs cluster init --dir etc-m1 --data other
ready 0
expiring=$(dfs cluster token --role client --expires 1s)
dfs access create guest --expires 1s --out guest
for name in c1 c2; do install_server $name join "$(dfs cluster token --role chunkd)"; done
HOLD=yes install_server m2 join "$(dfs cluster token --role master)"
printf '%064d\n' 1 >etc-m2/wrapping.key
start m2
logs m1 'a joined master is not added yet.*wrapping key.*it is not in'
cat etc-m1/wrapping.key >etc-m2/wrapping.key
install_server m3 join "$(dfs cluster token --role master)"
token=$(dfs cluster token --role client)
dfs cluster join - --dir client <<<"$token" >/dev/null
ready 2
wait_for 30 voters 3 || fail "the joined masters do not vote: $(dfs status)"
export DFS_MASTERS=${ADDRESS[m1]},${ADDRESS[m2]},${ADDRESS[m3]}
prints_nothing find etc-* client guest -type f ! -name '*.toml' -perm /077 || fail "a secret is not private"
prints_nothing find etc-c1 client -name '*.key' || fail "a key has left the masters"
[[ $(status_of 's["authentication"], any("is open" in w for w in s["warnings"])') == "required False" ]] || fail "$(dfs status)"
DFS_CREDENTIAL=client/client.credential put_files secret

step "a confined mount"
dfs mkdir /tenant
dfs access create tenant --path /tenant --out tenant
dfs access create reader --path /tenant --read-only --out reader
dfs access create person --path /tenant --user 4000:4000 --out person
DFS_CREDENTIAL=tenant mount_from "$DFS_BIN_DIR"
TREE_DIRECTORIES=4 make_tree tree
head -c 3M /dev/urandom >tree/large
cp -a tree "$MNT/"
mkdir -m 777 "$MNT/shared"
ln -s ../secret "$MNT/up"
ln -s /secret "$MNT/absolute"
(umask 077 && echo private >"$MNT/private")
for name in up absolute ../secret; do refused 1 'No such file' dfs --credential tenant cat "/$name"; done
dfs --credential reader get -r /tree copy
diff -r tree copy || fail "a restricted client reads other bytes"
refused 1 '[Rr]ead-only' dfs --credential reader mkdir /new
refused 1 'Permission denied' dfs --credential person cat /private
dfs --credential person put tree/large /shared/
[[ $(stat -c %u:%g "$MNT/shared/large") == 4000:4000 ]] || fail "a user identity acts as another user"
dfs rm /tenant/up
[[ ! -L $MNT/up ]] || fail "the mount's root is stale"

step "one line for each refusal"
dfs cluster init --dir foreign --data foreign/data --advertise 127.0.0.1 >/dev/null
head -n 12 tenant >truncated
for command in ls status; do
    DFS_CREDENTIAL='' refused 1 'credential is missing' dfs $command
    refused 1 'credential of guest has expired' dfs --credential guest $command
    refused 1 'credential is foreign' dfs --credential foreign/admin.credential $command
done
refused 2 'not a valid credential' dfs --credential truncated ls
refused 1 'needs the admin role' dfs --credential tenant fsck
refused 1 'needs the admin role' dfs --credential etc-c1/chunkd/chunkd.credential access create more --out more
refused 1 'identity tenant exists' dfs access create tenant --out more
refused 1 'the file exists' dfs access create other --out tenant
refused 1 'already used' dfs cluster join "$token" --dir again
refused 1 'has expired' dfs cluster join "$expiring" --dir again
refused 2 'not a join token' dfs cluster join "${token:0:40}" --dir again

step "the authority is replaced under a mount with a removed, open file"
exec 5<>"$MNT/shared/orphan"
echo before >&5
rm -r "$MNT/shared"
cp tenant old-copy
dfs access rotate-ca >/dev/null
refused 1 'have not renewed.*reader' dfs access retire-ca
for file in reader person client/client.credential etc-m[23]/admin.credential; do dfs --credential "$file" access renew; done
wait_for 30 dfs access retire-ca 2>/dev/null || fail "$(dfs access retire-ca 2>&1)"
cp tree/large "$MNT/after"
sync "$MNT/after"
for name in m1 m2 m3; do wait_for 10 grep -q '^dfs-authorities-1 2 ' $name/AUTHORITIES || fail "$name keeps the old authority"; done
refused 1 'credential is foreign' dfs --credential old-copy ls
sed 's|^data = .*|data = "nowhere"|' m1.toml >key-only.toml
dfs-master credential thief --config key-only.toml --out thief >/dev/null
refused 1 'credential is foreign' dfs --credential thief ls
first=$(leader)
stop TERM "$first" c1
start "$first" c1 5>&-
ready 2
echo after >&5
sync /dev/fd/5
[[ $(cat /dev/fd/5) == $'before\nafter' ]] || fail "the removed file did not survive the failover"
exec 5>&-
dfs --credential reader cat /after | cmp - tree/large || fail "a file is wrong"
files_are_whole
# A chunk that the restarts have interrupted may still be under repair.
wait_for 30 dfs fsck >/dev/null 2>&1 || fail "$(dfs fsck 2>&1)"

step "revocation"
dfs access revoke tenant
cut_off() { ! timeout 5 dd if=/dev/zero of="$MNT/late" count=1 conv=fsync 2>/dev/null; }
wait_for 5 cut_off || fail "a revoked mount still writes"
logs mount 'credential of tenant was revoked'
refused 1 'credential of tenant was revoked' dfs-mount -o credential=tenant copy
[[ $(dfs access ls) =~ tenant\ +machine\ +revoked ]] || fail "$(dfs access ls)"
dfs access create deputy --admin --out deputy
token=$(dfs --credential deputy cluster token --role client)
dfs access revoke deputy
refused 1 'join token is unknown' dfs cluster join "$token" --dir again
