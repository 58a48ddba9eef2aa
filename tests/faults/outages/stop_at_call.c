// LD_PRELOAD: numbers the file system calls that SQLite makes, and stops the process before one of them.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stddef.h>
#include <string.h>

// <signal.h> would declare the wrapped functions with their real types.
int raise(int signal);

static int remaining = -1;
static int stop_signal;
static char names[8192];

// Lets this many calls pass, and raises the signal before the next one. A negative number lets all pass.
void stop_after(int calls, int signal) {
    remaining = calls;
    stop_signal = signal;
    names[0] = 0;
}

// The calls since stop_after, separated by spaces.
const char *traced_calls(void) {
    return names;
}

static void count(const char *name) {
    strncat(names, name, sizeof names - strlen(names) - 1);
    if (remaining >= 0 && remaining-- == 0) {
        raise(stop_signal);
    }
}

// Each takes at most four integers or pointers, which 64-bit Linux passes in registers.
#define WRAP(name)                                              \
    long name(long a, long b, long c, long d) {                 \
        long (*real)(long, ...) = dlsym(RTLD_NEXT, #name);      \
        count(#name " ");                                       \
        return real(a, b, c, d);                                \
    }
#define WRAP_BOTH(name) WRAP(name) WRAP(name##64)

WRAP(access)
WRAP(close)
WRAP(fchmod)
WRAP(fchown)
WRAP(fdatasync)
WRAP(fsync)
WRAP(unlink)
WRAP_BOTH(fcntl)
WRAP_BOTH(fstat)
WRAP_BOTH(ftruncate)
WRAP_BOTH(open)
WRAP_BOTH(pread)
WRAP_BOTH(pwrite)
WRAP_BOTH(stat)
