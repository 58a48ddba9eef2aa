#!/usr/bin/env bash
# A cluster with two mounts on Debian 12's kernel (Linux 6.1), in qemu without KVM and without a network device.
# The initramfs holds the programs and the tests. The guest mounts the host's /usr read-only for bash, Python and the libraries.
#
# DFS_TEST_KERNEL      a Debian kernel package (linux-image-*-amd64, not the cloud flavour, which lacks 9p) to boot instead
# DFS_MOUNT_OPTIONS    further options for both mounts, as for dfs-mount -o
# DFS_GUEST_STEPS      some of: pjdfstest coherence handoff mount_points takeover (all)
# DFS_COHERENCE_TESTS  some classes or tests of coherence.py, as in Truth.test_random_rounds (all)
# DFS_ROUNDS, DFS_SECONDS, DFS_SEED  for coherence.py (100, 2, 1)
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

ALL_STEPS="pjdfstest coherence handoff mount_points takeover"
GUEST_SECONDS=900
KERNELS=${XDG_CACHE_HOME:-$HOME/.cache}/dfs/kernels
# In load order. A kernel may have some of them built in, or not need them.
MODULES=(virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci netfs fscache 9pnet 9pnet_virtio 9p fuse)

read -ra steps <<<"${DFS_GUEST_STEPS:-$ALL_STEPS}"
((${#steps[@]} > 0)) || fail "DFS_GUEST_STEPS names no step"
for name in "${steps[@]}"; do
    [[ " $ALL_STEPS " == *" $name "* ]] || fail "DFS_GUEST_STEPS: '$name' is not one of: $ALL_STEPS"
done
selected() { [[ " ${steps[*]} " == *" $1 "* ]]; }

[[ $(uname -m) == x86_64 && -L /lib ]] || skip "the guest needs an x86-64 host with a merged /usr"
need qemu-system-x86_64 "package qemu-system-x86"
need busybox "package busybox-static"
! ldd "$(command -v busybox)" &>/dev/null || skip "busybox is linked dynamically (package busybox-static)"
need "/usr/bin/python3 fusermount3 strip xz dpkg-deb" "packages python3, fuse3, binutils, xz-utils and dpkg"
! selected pjdfstest || need pjdfstest "crate pjdfstest 0.2.2"

child='' staging=''
at_end() {
    [[ -z $child ]] || ! kill -TERM "$child" 2>/dev/null || wait "$child" || true
    [[ -z $staging ]] || rm -rf "$staging"
}

# Runs a command in the background and waits for it, so that a signal ends the scenario at once.
bounded() { # SECONDS COMMAND…
    local status=0
    timeout --kill-after=10 "$@" </dev/null &
    child=$!
    wait "$child" || status=$?
    child=
    return "$status"
}

# Keeps the image and the modules of a kernel package in $kernel.
unpack_kernel() { # PACKAGE-FILE
    local module file
    bounded 200 dpkg-deb --extract "$1" "$WORK/package" || fail "cannot unpack $1"
    mkdir -p "$KERNELS"
    staging=$(mktemp -d "$KERNELS/new.XXXXXX")
    mkdir "$staging/modules"
    cp "$WORK"/package/boot/vmlinuz-* "$staging/vmlinuz" || fail "$1 has no kernel image"
    for module in "${MODULES[@]}"; do
        file=$(find "$WORK/package" -name "$module.ko" -o -name "$module.ko.xz")
        [[ -z $file ]] || xz --decompress --force --stdout "$file" >"$staging/modules/$module.ko"
    done
    [[ -e $staging/modules/9p.ko ]] || fail "$1 has no 9p module"
    # A concurrent run may have been faster.
    mv --no-target-directory "$staging" "$kernel" || [[ -d $kernel ]]
    rm -rf "$WORK/package"
}

# Sets $kernel to a directory in the cache.
find_kernel() {
    local package
    if [[ ${DFS_TEST_KERNEL:-} ]]; then
        package=$(dpkg-deb --show "$DFS_TEST_KERNEL") || fail "DFS_TEST_KERNEL is not a Debian package"
        kernel=$KERNELS/${package/$'\t'/_}
        [[ -d $kernel ]] || unpack_kernel "$DFS_TEST_KERNEL"
        return
    fi
    package=$(apt-cache pkgnames linux-image-6.1.0- | grep -E '^linux-image-6\.1\.0-[0-9]+-amd64$' | sort -V | tail -n 1) ||
        skip "apt knows no Linux 6.1 package: run apt-get update on Debian 12, or set DFS_TEST_KERNEL"
    kernel=$KERNELS/$package
    [[ ! -d $kernel ]] || return 0
    step "downloading $package"
    bounded 300 env --chdir="$WORK" apt-get download -qq -o APT::Sandbox::User="$(id -un)" "$package" ||
        fail "cannot download $package: run apt-get update"
    unpack_kernel "$WORK/$package"_*.deb
}

make_initramfs() {
    local tree=$WORK/initramfs name
    mkdir -p "$tree"/{dev,etc,proc,sys,tmp,usr,var/tmp,dfs/{bin,scripts,tests}}
    ln -s usr/{bin,sbin,lib,lib64} "$tree"
    cp "$(command -v busybox)" "$tree/busybox"
    cp "$ROOT/tests/cluster/old_kernel/init.sh" "$tree/init"
    cp -r "$kernel/modules" "$tree"
    printf '%s\n' "${MODULES[@]}" >"$tree/modules/order"
    # Debian reaches awk through this directory.
    cp -a /etc/alternatives "$tree/etc"
    printf '%s:x:%s::/:/bin/sh\n' root 0:0 daemon 1:1 bin 2:2 nobody 65534:65534 >"$tree/etc/passwd"
    printf '%s:x:%s:\n' root 0 daemon 1 bin 2 nogroup 65534 >"$tree/etc/group"
    for name in dfs dfs-master dfs-chunkd dfs-mount; do
        strip --strip-debug -o "$tree/dfs/bin/$name" "$DFS_BIN_DIR/$name"
    done
    ! selected pjdfstest || cp "$(command -v pjdfstest)" "$tree/dfs/bin"
    cp "$ROOT/scripts/quickstart" "$tree/dfs/scripts"
    cp -r "$ROOT/tests/cluster" "$tree/dfs/tests"
    printf 'export %s=%q\n' DFS_GUEST_STEPS "${steps[*]}" DFS_MOUNT_OPTIONS "${DFS_MOUNT_OPTIONS:-}" \
        DFS_COHERENCE_TESTS "${DFS_COHERENCE_TESTS:-}" DFS_ROUNDS "${DFS_ROUNDS:-100}" DFS_SECONDS "${DFS_SECONDS:-2}" \
        DFS_SEED "${DFS_SEED:-1}" >"$tree/dfs/settings"
    chmod -R a+rX "$tree"
    (cd "$tree" && find . | busybox cpio -o -H newc -R 0:0 >"$WORK/initramfs.cpio")
}

# The first serial port is the kernel's console. The second carries the output of old_kernel/guest.sh.
boot() {
    bounded "$GUEST_SECONDS" qemu-system-x86_64 -accel tcg -cpu max,la57=off -smp 1 -m 3072 -nodefaults -nic none -display none -no-reboot \
        -kernel "$kernel/vmlinuz" -initrd "$WORK/initramfs.cpio" -append 'console=ttyS0 loglevel=5 panic=-1 mitigations=off' \
        -virtfs local,path=/usr,mount_tag=usr,security_model=none,readonly=on,multidevs=remap \
        -serial "file:$WORK/console" -chardev "stdio,id=guest,signal=off,logfile=$WORK/output" -serial chardev:guest
}

guest_failed() { # MESSAGE
    echo "--- last lines of the guest's console"
    tail -n 40 "$WORK/console" || true
    fail "$@"
}

# The guest must have reported the step exactly once, with no failure.
check_counts() { # STEP PASSED-MIN SKIPPED-MAX
    local counts='^RESULT [a-z_]+: ([0-9]+) passed, 0 failed, ([0-9]+) skipped, status 0$' line
    line=$(grep -a "^RESULT $1:" "$WORK/output") || guest_failed "the guest reported no result for $1"
    if [[ $line =~ $counts ]] && ((BASH_REMATCH[1] >= $2 && BASH_REMATCH[2] <= $3)); then
        return
    fi
    guest_failed "${line#RESULT }; expected at least $2 passed, 0 failed, at most $3 skipped, status 0"
}

coherence_tests() {
    if [[ ${DFS_COHERENCE_TESTS:-} =~ [^[:space:]] ]]; then
        wc -w <<<"$DFS_COHERENCE_TESTS"
    else
        grep -c '^    def test_' "$ROOT/tests/cluster/coherence.py"
    fi
}

find_kernel
make_initramfs
step "booting ${kernel##*/}"
boot || guest_failed "qemu ended with status $? (124: not finished within $GUEST_SECONDS s)"
for name in "${steps[@]}"; do
    case $name in
        # The limits of tests/posix/pjdfstest.sh.
        pjdfstest) check_counts "$name" 300 15 ;;
        coherence) check_counts "$name" "$(coherence_tests)" 0 ;;
        *) check_counts "$name" 1 0 ;;
    esac
done
grep -qax 'EXIT 0' "$WORK/output" || guest_failed "the guest did not finish cleanly"
step "passed: ${steps[*]}"
