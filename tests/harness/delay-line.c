// delay-line DEVICE FIFO: a delay line for kernels without netem. Every packet that the kernel sends to the TUN device DEVICE is
// written back to it after half of the round-trip time, in order. Each line written to FIFO sets that time, in microseconds.
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/if_tun.h>
#include <net/if.h>
#include <poll.h>
#include <sched.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { QUEUE_PACKETS = 1024, PACKET_BYTES = 65536 + 64, SECOND_NS = 1000000000 };

// A ring buffer. While it is full, packets wait in the device's queue.
static struct packet {
    int64_t due_ns;
    ssize_t length;
    char bytes[PACKET_BYTES];
} queue[QUEUE_PACKETS];

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * SECOND_NS + now.tv_nsec;
}

// With these offloads the kernel neither checksums nor segments packets, as on the loopback device.
static int open_device(const char *name) {
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR};
    strncpy(request.ifr_name, name, IFNAMSIZ - 1);
    int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (device < 0 || ioctl(device, TUNSETIFF, &request) || ioctl(device, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4))
        err(1, "TUN device %s", name);
    return device;
}

int main(int argc, char **argv) {
    if (argc != 3) errx(2, "usage: delay-line DEVICE FIFO");
    int control = open(argv[2], O_RDWR | O_NONBLOCK);
    if (control < 0) err(1, "%s", argv[2]);
    int device = open_device(argv[1]);
    prctl(PR_SET_TIMERSLACK, 1);
    if (sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){.sched_priority = 1}))
        warn("no real-time priority, so the delay grows under load");

    int64_t delay_ns = 0;
    for (int head = 0, count = 0;;) {
        int64_t wait_ns = SECOND_NS;
        if (count == 0) head = 0; // Reuse the buffers that are in the CPU cache.
        if (count > 0 && (wait_ns = queue[head].due_ns - now_ns()) <= 0) {
            if (write(device, queue[head].bytes, queue[head].length) < 0) err(1, "write");
            head = (head + 1) % QUEUE_PACKETS;
            count--;
            wait_ns = 0;
        }
        struct pollfd ready[] = {{device, count < QUEUE_PACKETS ? POLLIN : 0, 0}, {control, POLLIN, 0}};
        struct timespec timeout = {wait_ns / SECOND_NS, wait_ns % SECOND_NS};
        if (ppoll(ready, 2, &timeout, NULL) < 0 && errno != EINTR) err(1, "ppoll");
        if (ready[0].revents & POLLERR) errx(1, "%s was removed", argv[1]);

        char line[32] = "";
        if (ready[1].revents && read(control, line, sizeof line - 1) > 0) delay_ns = atoll(line) * 1000 / 2;
        for (; ready[0].revents && count < QUEUE_PACKETS; count++) {
            struct packet *packet = &queue[(head + count) % QUEUE_PACKETS];
            packet->length = read(device, packet->bytes, PACKET_BYTES);
            if (packet->length < 0 && errno == EAGAIN) break;
            if (packet->length < 0) err(1, "read");
            packet->due_ns = now_ns() + delay_ns;
        }
    }
}
