#!/usr/bin/env bash
# overlayfs with its upper directory on a mount: names are moved, removed, made again; another mount changes things beside them.
. "$(dirname "${BASH_SOURCE[0]}")/../cluster/lib.sh"
need_root "it mounts overlayfs"
SECOND=$WORK/second LOWER=$WORK/lower MERGED=$WORK/merged
mkdir -p "$SECOND" "$MERGED" "$LOWER/dir"
at_end() {
    ! mountpoint -q "$MERGED" || umount "$MERGED"
    ! mountpoint -q "$SECOND" || umount "$SECOND" || umount -l "$SECOND"
}
grep -qw overlay /proc/filesystems || modprobe overlay 2>/dev/null || skip "this kernel has no overlayfs"
for name in moved removed dir/inside; do echo lower >"$LOWER/$name"; done
install -m 4755 /bin/true "$LOWER/program"
up -o overlay
chmod 755 "$WORK" "$MNT"
. "$HOME_DIR/cluster.env"
export DFS_MASTERS
timeout 60 dfs-mount --log-file "$WORK/second.log" "$SECOND" || fail "no second mount"
mkdir "$MNT/upper" "$MNT/work" "$MNT/beside"
overlay() {
    mount -t overlay overlay -o "lowerdir=$LOWER,upperdir=$MNT/upper,workdir=$MNT/work" "$MERGED" ||
        { dmesg | grep overlayfs | tail -n 5; fail "overlayfs does not take the mount"; }
}
right() { # WHEN
    [[ $(cd "$MERGED" && find . ! -name . | sort | xargs) == "./dir ./made ./new" ]] || fail "$1: $(ls -lR "$MERGED" 2>&1)"
    [[ $(cat "$MERGED/new" "$MERGED/made") == $'lower\nmade' ]] || fail "$1: other bytes"
}

step "names are moved, removed and made again"
overlay
touch "$MERGED/program"
[[ -u $MERGED/program ]] || fail "a program that was copied up has lost set-user-id"
rm "$MERGED/program"
mv "$MERGED/moved" "$MERGED/new"
rm -r "$MERGED/removed" "$MERGED/dir"
mkdir "$MERGED/dir"
echo made >"$MERGED/made"
right "at once"
[[ $(stat -c '%F %t:%T' "$MNT/upper/moved") == "character special file 0:0" ]] || fail "no whiteout: $(ls -l "$MNT/upper")"

step "somebody else than root"
mkdir -m 777 "$MERGED/shared"
setpriv --reuid 1001 --regid 1001 --clear-groups \
    bash -ec 'cd "$1"; mkdir d; echo mine >d/f; mv d/f g; [[ $(stat -c %u g) == 1001 ]]; rm g; rmdir d' - "$MERGED/shared" ||
    fail "he cannot work there"
rmdir "$MERGED/shared"

step "another mount changes what this one knows"
for i in 1 2 3; do
    ls -l "$MNT/beside" "$MERGED" >/dev/null
    touch "$SECOND/beside/$i"
    [[ -e $MNT/beside/$i ]] || fail "a new name is not seen"
    right "after $i changes elsewhere"
done

step "mounted again it is the same"
umount "$MERGED"
overlay
right "mounted again"
