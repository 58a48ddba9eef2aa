#!/usr/bin/env bash
# dfs-mount as the helper of mount(8) and umount(8): -s, -N, SELinux options, nosymfollow, syslog, and the flush at shutdown.
# It runs in a private mount namespace with its own /dev, /run and /sbin.
if ((EUID == 0)) && [[ ${1-} != unshared ]]; then exec unshare --mount --propagation private "$0" unshared; fi
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
need_root "mount namespaces"
need_fuse

# The copies of other scenarios' mounts in this namespace would keep their file systems alive.
findmnt -rn -o TARGET,FSTYPE | awk '$2 == "fuse.dfs" || /\/dfs-test\./ { print $1 }' | tac | xargs -r umount -nilc 2>/dev/null || true
mkdir "$WORK"/{dev,sbin,helper,target}
helper=$WORK/helper target=$WORK/target
mount -n -t tmpfs tmpfs /run
mount -t tmpfs tmpfs "$WORK/dev"
cp -a /dev/{null,zero,urandom,fuse,fd} "$WORK/dev"
mount --move "$WORK/dev" /dev
for name in mount umount; do ln -s "$(realpath "$DFS_BIN_DIR/dfs-mount")" "$WORK/sbin/$name.fuse.dfs"; done
mount -t overlay -o "lowerdir=$WORK/sbin:$(realpath /sbin)" overlay /sbin

children=()
at_end() {
    local place
    for place in "$helper" "$WORK"/odd*; do dfs-mount --unmount --force "$place" 2>/dev/null || true; done
    [[ -z ${container-} ]] || dfs-mount --unmount --force -N "$container" "$target" 2>/dev/null || true
    kill -KILL "${children[@]}" 2>/dev/null || true
}
python3 -c '
import socket, sys
server = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
server.bind("/dev/log")
while True:
    sys.stdout.buffer.write(server.recv(65536) + b"\n")
    sys.stdout.buffer.flush()' >"$WORK/syslog" &
syslogd=$!
children+=("$syslogd")
# The target of -N. Like a container, it has neither our /proc nor /dev/fuse.
unshare --mount sh -c 'mount -t tmpfs tmpfs /dev && mount -t tmpfs tmpfs /proc && touch /proc/ready && exec sleep 300' &
container=$!
children+=("$container")
disown -a
up --chunkds 1
wait_for 10 test -S /dev/log -a -e "/proc/$container/root/proc/ready" || fail "the log socket or the namespace is missing"
settings=masters=$(sed -n 's/^listen = "\(.*\)"$/\1/p' "$HOME_DIR/conf/master-1.toml")
echo data >"$MNT/file"
ln -s file "$MNT/link"
logged() { wait_for 10 grep -qE -- "$1" "$WORK/syslog" || fail "syslog lacks '$1': $(cat "$WORK/syslog")"; }
follows_links() { cat "$helper/link" >/dev/null 2>&1; }

step "a line in fstab, with -s, SELinux options and nosymfollow"
label=system_u:object_r:fusefs_t:s0:c1,c2
echo "dfs $helper fuse.dfs _netdev,$settings,nosymfollow,colour=red,context=\"$label\" 0 0" >"$WORK/fstab"
refused 2 "unknown option 'colour'" mount -T "$WORK/fstab" "$helper"
mount -s -T "$WORK/fstab" "$helper"
[[ $(cat "$helper/file") == data && $(readlink "$helper/link") == file ]] || fail "the mount is not usable"
! follows_links || fail "nosymfollow has no effect"
mount -o remount,symfollow "$helper"
follows_links || fail "a remount did not clear nosymfollow"
mount -o remount,nosymfollow "$helper"
! follows_links || fail "a remount did not set nosymfollow"
mount -o remount,noexec "$helper"
! follows_links || fail "an unrelated remount cleared nosymfollow"

step "it logs to syslog"
logged "^<30>.* dfs-mount\[[0-9]+\]: $helper: INFO mounted"
logged '^<28>.* WARN ignoring an unsupported mount option option="colour"$'
server=$(sed -n "s|.* dfs-mount\[\([0-9]*\)\]: $helper: INFO mounted.*|\1|p" "$WORK/syslog")

step "systemd sees a network mount, and its umount command returns only after the flush"
[[ $(findmnt --mtab -n -o OPTIONS "$helper") == *_netdev* ]] || fail "libmount has not recorded _netdev"
for n in {1..20}; do echo "$n" >"$helper/$n"; done
kill -STOP "$(pid master-1)"
(sleep 0.3; kill -CONT "$(pid master-1)") &
umount "$helper" -c
gone "$server" || fail "umount returned before dfs-mount had exited"
cat "$MNT"/{1..20} | cmp - <(seq 20) || fail "written data was lost"
logged "$helper: INFO ended"

step "a name cannot forge a log line, and a mount without _netdev gets a warning"
odd=$WORK/odd%n%s$'\n'forged
mkdir "$odd"
/sbin/mount.fuse.dfs dfs "$odd" -o "$settings,context=\"$label\",fscontext=${label%:*},defcontext=a,rootcontext=a" -f
/sbin/mount.fuse.dfs dfs "$odd" -o "$settings,context=\"$label\""
dfs-mount --unmount "$odd"
logged 'odd%n%s\\nforged: WARN mounted without _netdev'
logged 'INFO mounted place=.*odd%n%s\\nforged'
prints_nothing sed -n '/^<[0-9]*>/!p' "$WORK/syslog" || fail "a log line was forged"

step "-N mounts, remounts and unmounts in another namespace"
refused 2 "not a mount namespace" dfs-mount -N "/proc/$container/ns/net" -o "$settings" "$target"
refused 2 "no such process or file" dfs-mount -N "$WORK/missing" -o "$settings" "$target"
refused 2 "must be an absolute path" dfs-mount --unmount -N "$container" target
inside=/proc/$container/root$target
mount -N "$container" -t fuse.dfs -o "$settings" dfs "$target"
[[ $(cat "$inside/link") == data && ! -e $target/file ]] || fail "it is not mounted in the target namespace only"
/sbin/mount.fuse.dfs dfs "$target" -o remount,ro -N "/proc/$container/ns/mnt"
! touch "$inside/new" 2>/dev/null || fail "the remount had no effect"
/sbin/umount.fuse.dfs "$target" -N "$container"
[[ ! -e $inside/file ]] || fail "it is still mounted"

step "a stalled syslog blocks neither the mount nor its exit; SIGTERM unmounts in the namespace"
kill -STOP "$syslogd"
timeout 20 dfs-mount -s -o "$(seq -s, -f 'unknown%g' 2000),$settings" -N "$container" --pid-file "$WORK/pid" "$target"
echo late >"$inside/late"
server=$(cat "$WORK/pid")
kill -TERM "$server"
wait_for 20 gone "$server" || fail "dfs-mount does not exit"
prints_nothing sed -n "\| $target |p" "/proc/$container/mountinfo" || fail "SIGTERM left the mount"
[[ $(cat "$MNT/late") == late ]] || fail "SIGTERM lost written data"
