/* A preloaded disk without a page cache for the files whose path begins with STORE. If a read returns the bytes
 * in the file TRAP, it renames that to HELD, and waits until it is removed. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is_in_store(int fd) {
    char link[32];
    char path[PATH_MAX] = {0};
    const char *store = getenv("STORE");

    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && strncmp(path, store, strlen(store)) == 0;
}

static int is_trapped(const void *data, size_t length) {
    char marker[64];
    int trap = open(getenv("TRAP"), O_RDONLY);
    if (trap < 0) {
        return 0;
    }

    ssize_t marker_length = read(trap, marker, sizeof marker);
    close(trap);
    return marker_length > 0 && memmem(data, length, marker, marker_length) != NULL;
}

ssize_t pread64(int fd, void *data, size_t length, off64_t at) {
    if (!is_in_store(fd)) {
        return syscall(SYS_pread64, fd, data, length, at);
    }

    posix_fadvise(fd, 0, 0, POSIX_FADV_DONTNEED);
    ssize_t count = syscall(SYS_pread64, fd, data, length, at);
    if (count <= 0) {
        return count;
    }

    int is_held = is_trapped(data, count) && rename(getenv("TRAP"), getenv("HELD")) == 0;
    do {
        usleep(1000);
    } while (is_held && access(getenv("HELD"), F_OK) == 0);
    return count;
}
