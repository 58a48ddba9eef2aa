/* Preloaded: while the file HANG exists, the disk cache's threads hang when they open the directory, write a
 * record or finish a read. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

static void hang(void) {
    char thread[16] = "";
    prctl(PR_GET_NAME, thread);
    while (strncmp(thread, "cache-", 6) == 0 && access(getenv("HANG"), F_OK) == 0) {
        usleep(50000);
    }
}

int flock(int fd, int operation) {
    hang();
    return syscall(SYS_flock, fd, operation);
}

ssize_t pwrite64(int fd, const void *data, size_t length, off64_t at) {
    hang();
    return syscall(SYS_pwrite64, fd, data, length, at);
}

int close(int fd) {
    hang();
    return syscall(SYS_close, fd);
}
