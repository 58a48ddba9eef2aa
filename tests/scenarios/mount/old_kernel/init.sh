#!/busybox sh
# Process 1 of the guest that ../virtual_machine.py boots. If it fails, the kernel panics and qemu exits.
# shellcheck shell=dash
set -eu

/busybox mount -t proc proc /proc
/busybox mount -t sysfs sysfs /sys
/busybox mount -t devtmpfs devtmpfs /dev
/busybox ln -s /proc/self/fd /dev/fd
/busybox mkdir /dev/shm
# The size is only a limit. Chunk daemons keep 1 GiB of it free.
for directory in /dev/shm /tmp /var/tmp; do
    /busybox mount -t tmpfs -o size=8g tmpfs "$directory"
done
while read -r module; do
    [ ! -e "/modules/$module.ko" ] || /busybox insmod "/modules/$module.ko"
done </modules/order
/busybox mount -t 9p -o ro,trans=virtio,version=9p2000.L,cache=loose,msize=262144 usr /usr
/busybox ip link set lo up
/busybox hostname guest

exec >/dev/ttyS1 2>&1 </dev/null
/busybox stty -F /dev/ttyS1 -opost
status=0
PATH=/usr/bin:/usr/sbin DFS_BIN_DIR=/dfs/bin /dfs/tests/scenarios/mount/old_kernel/guest.sh || status=$?
echo "EXIT $status"
# stty waits until the port has sent everything.
/busybox stty -F /dev/ttyS1 -opost
/busybox poweroff -f
