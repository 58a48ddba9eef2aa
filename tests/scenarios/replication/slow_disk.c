/* A preloaded model of a disk: each positioned read or write and each sync takes DISK_MICROS. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static int delay(void) {
    usleep(atoi(getenv("DISK_MICROS")));
    return 0;
}

/* A real sync would add the latency of this machine's disk to all daemons alike. */
int fsync(int fd __attribute__((unused))) { return delay(); }
int fdatasync(int fd) { return fsync(fd); }

ssize_t pread64(int fd, void *data, size_t length, off64_t at) {
    delay();
    return syscall(SYS_pread64, fd, data, length, at);
}

ssize_t pwrite64(int fd, const void *data, size_t length, off64_t at) {
    delay();
    return syscall(SYS_pwrite64, fd, data, length, at);
}

ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t at) {
    delay();
    return syscall(SYS_pwritev, fd, parts, count, at, 0);
}
