// Preloaded into a program, this holds a thread for a microsecond for each byte that it sends or receives.
// So does TLS on a slow processor, but this is the same on every machine and keeps no processor busy.
#define _GNU_SOURCE
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static ssize_t delayed(int fd, ssize_t bytes) {
    struct stat status;
    if (bytes > 0 && fstat(fd, &status) == 0 && S_ISSOCK(status.st_mode)) {
        usleep(bytes);
    }
    return bytes;
}

ssize_t recv(int fd, void *buffer, size_t length, int flags) {
    return delayed(fd, recvfrom(fd, buffer, length, flags, NULL, NULL));
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    return delayed(fd, syscall(SYS_writev, fd, parts, count));
}
