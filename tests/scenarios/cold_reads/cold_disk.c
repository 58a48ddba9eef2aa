/* A preloaded disk without a page cache. If the file TRAP exists, the next read renames it to HELD, and waits
 * until that is removed. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pread64(int fd, void *data, size_t length, off64_t at) {
    int is_held = rename(getenv("TRAP"), getenv("HELD")) == 0;
    do {
        usleep(1000);
    } while (is_held && access(getenv("HELD"), F_OK) == 0);

    posix_fadvise(fd, 0, 0, POSIX_FADV_DONTNEED);
    return syscall(SYS_pread64, fd, data, length, at);
}
