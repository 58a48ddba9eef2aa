/* A preloaded model of disks that transfer DISK_BYTES_PER_SECOND each, in order of arrival.
 * A write joins its disk's queue, a sync waits for its file's writes, and no read finds a cache.
 * A file below a directory named disk-N is on disk N, and any other on disk 0.
 * FIRST_DISK_BYTES_PER_SECOND gives disk 0 another rate. */
#define _GNU_SOURCE
#include <errno.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { DISKS = 16, FILES = 1 << 16 };

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
/* When each disk is idle again, and when each descriptor's last write is stored. */
static double idle_at[DISKS], stored_at[FILES];

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void sleep_until(double end) {
    for (double left; (left = end - now()) > 0;) usleep(left * 1e6 + 1);
}

static unsigned disk_of(int fd) {
    char link[32], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    const char *name = readlink(link, path, sizeof path - 1) > 0 ? strstr(path, "/disk-") : NULL;
    return name ? (unsigned)atoi(name + strlen("/disk-")) % DISKS : 0;
}

/* Returns when the transfer will end. */
static double enqueue(int fd, ssize_t bytes) {
    unsigned disk = disk_of(fd);
    const char *first = disk == 0 ? getenv("FIRST_DISK_BYTES_PER_SECOND") : NULL;
    double *idle = &idle_at[disk], begin = now();
    pthread_mutex_lock(&lock);
    double end = *idle = (*idle > begin ? *idle : begin) + bytes / atof(first ? first : getenv("DISK_BYTES_PER_SECOND"));
    pthread_mutex_unlock(&lock);
    return end;
}

static ssize_t wrote(int fd, ssize_t bytes) {
    if (bytes > 0) stored_at[fd % FILES] = enqueue(fd, bytes);
    return bytes;
}

static ssize_t has_read(int fd, ssize_t bytes) {
    if (bytes > 0) sleep_until(enqueue(fd, bytes));
    return bytes;
}

/* A real sync would add the latency of this machine's one disk. */
int fsync(int fd) {
    sleep_until(stored_at[fd % FILES]);
    return 0;
}

int fdatasync(int fd) { return fsync(fd); }

ssize_t pwrite64(int fd, const void *data, size_t length, off64_t at) {
    return wrote(fd, syscall(SYS_pwrite64, fd, data, length, at));
}

ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t at) {
    return wrote(fd, syscall(SYS_pwritev, fd, parts, count, at, 0));
}

ssize_t preadv2(int fd, const struct iovec *parts, int count, off_t at, int flags) {
    if (flags & RWF_NOWAIT) {
        errno = EAGAIN;
        return -1;
    }
    return has_read(fd, syscall(SYS_preadv2, fd, parts, count, at, 0, flags));
}
