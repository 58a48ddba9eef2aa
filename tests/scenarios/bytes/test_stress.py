"""Readers on two mounts check every byte and size, while writers on both change the same files.

`log` has counters that mappings and `pwrite` change, and then records that are appended and truncated. Its end
is often in the counters' last page. `array` is extended on one mount, and filled through a mapping on either.
Writers publish their progress in shared memory, which bounds what a call may return.
"""

import fcntl
import mmap
import os
import random
import zlib

import pytest

from harness.basics import size

from .workers import FORK, map_beyond_end, numbers, pause, run_all

SECONDS = int(os.environ.get("DFS_SECONDS") or size(600, 15))
COUNTERS = 1100
HEADER = 8 * COUNTERS
# Counter N belongs to writer N % WRITERS.
WRITERS = 4
RECORD = 61
ARRAY_MAX = 1 << 18
PATTERN = bytes(1 + offset % 251 for offset in range(ARRAY_MAX))


def record():
    body = random.randbytes(26).hex().encode()
    return b"%s%08x\n" % (body, zlib.crc32(body))


class Log:
    def __init__(self, tops):
        self.paths = [top / "log" for top in tops]
        self.paths[0].write_bytes(bytes(HEADER))
        # The value of each counter that is being written, and the one that has been.
        self.begun = numbers(COUNTERS)
        self.written = numbers(COUNTERS)
        # Odd during a truncation; the records that the last one has left; the appends that had ended before it.
        self.cut = numbers(3)
        self.cutting = FORK.Lock()
        # For each appender: those begun, those ended, and those wholly within the epoch that follows.
        self.appends = [numbers(4) for _ in tops]

    def open(self, mount, flags):
        return os.open(self.paths[mount], flags)

    def append(self, mount):
        fd = self.open(mount, os.O_WRONLY | os.O_APPEND)
        own = self.appends[mount]
        while True:
            epoch = self.cut[0]
            own[0] += 1
            assert os.write(fd, record()) == RECORD
            own[1] += 1

            if own[3] != epoch:
                own[2] = 0
                own[3] = epoch
            own[2] += 1
            yield pause(0.002)

    def truncate(self, mount):
        fd = self.open(mount, os.O_WRONLY)
        while True:
            with self.cutting:
                self.cut[0] += 1
                self.cut[1] = random.choice([0, (os.fstat(fd).st_size - HEADER) // RECORD // 2])
                self.cut[2] = sum(appends[1] for appends in self.appends)
                os.ftruncate(fd, HEADER + self.cut[1] * RECORD)
                self.cut[0] += 1
            yield pause(0.6)

    def count(self, mount, writer, is_mapped):
        fd = self.open(mount, os.O_RDWR)
        counters = memoryview(mmap.mmap(fd, HEADER)).cast("q")
        while True:
            index = random.choice([random.randrange(writer, COUNTERS, WRITERS), COUNTERS - WRITERS + writer])
            self.begun[index] += 1
            if is_mapped:
                counters[index] += 1
            else:
                os.pwrite(fd, self.begun[index].to_bytes(8, "little"), 8 * index)
            self.written[index] += 1
            yield pause(0.02)

    def check_end(self, call):
        """Checks the size that a call returns."""
        epoch, kept, ended = self.cut
        least = kept + sum(appends[2] for appends in self.appends if appends[3] == epoch)
        end = call()
        most = kept + sum(appends[0] for appends in self.appends) - ended

        records, rest = divmod(end - HEADER, RECORD)
        assert records >= 0 and rest == 0, f"the size is {end}"
        if epoch == self.cut[0] and epoch % 2 == 0:
            assert least <= records <= most

    def check_counters(self, read):
        least = self.written[:]
        found = memoryview(read()).cast("q")
        most = self.begun[:]
        wrong = [row for row in zip(range(COUNTERS), least, found, most, strict=True) if not row[1] <= row[2] <= row[3]]
        assert not wrong, f"counter, least, found, most: {wrong[:3]}"

    def read_records(self, fd):
        # Longer reads take several requests, between which the file may change.
        data = os.pread(fd, 16000 * RECORD, HEADER)
        for at in range(0, len(data), RECORD):
            found = data[at : at + RECORD]
            assert found[52:] == b"%08x\n" % zlib.crc32(found[:52]), f"at {at} of {len(data)}: {found.hex()}"
        return HEADER + len(data)

    def read(self, mount):
        fd = self.open(mount, os.O_RDONLY)
        while True:
            self.check_end(lambda: self.read_records(fd))
            self.check_counters(lambda: os.pread(fd, HEADER, 0))
            yield pause(0.01)

    def read_mapped(self, mount):
        fd = self.open(mount, os.O_RDONLY)
        mapping = mmap.mmap(fd, HEADER, prot=mmap.PROT_READ)
        while True:
            self.check_counters(lambda: mapping[:])
            yield pause(0.05)

    def measure(self, mount):
        fd = self.open(mount, os.O_RDONLY)
        calls = [
            lambda: os.fstat(fd).st_size,
            lambda: os.lseek(fd, 0, os.SEEK_END),
            lambda: self.paths[mount].stat().st_size,
        ]
        while True:
            self.check_end(random.choice(calls))
            yield pause(0.01)

    def workers(self, mount):
        return {
            "append": self.append(mount),
            "truncate": self.truncate(mount),
            "store": self.count(mount, mount, is_mapped=True),
            "overwrite": self.count(mount, 2 + mount, is_mapped=False),
            "read log": self.read(mount),
            "load": self.read_mapped(mount),
            "measure": self.measure(mount),
        }


class Array:
    def __init__(self, tops, name="array"):
        self.paths = [top / name for top in tops]
        self.paths[0].touch()
        # Odd during a truncation; the bytes that are filled; the size that is being set.
        self.state = numbers(3)

    def grow(self):
        fds = [os.open(path, os.O_RDWR) for path in self.paths]
        mappings = [map_beyond_end(fd, ARRAY_MAX) for fd in fds]
        state = self.state
        while True:
            start = state[1]
            end = start + random.choice([1, 100, 4096, 30000])
            if end > ARRAY_MAX:
                state[0] += 1
                state[1] = state[2] = random.randrange(5000)
                os.ftruncate(random.choice(fds), state[1])
                state[0] += 1
                continue

            state[2] = end
            if random.random() < 0.5:
                os.ftruncate(random.choice(fds), end)
            else:
                os.posix_fallocate(random.choice(fds), start, end - start)

            mount = random.randrange(2)
            fcntl.flock(fds[mount], fcntl.LOCK_EX)
            mappings[mount][start:end] = PATTERN[start:end]
            fcntl.flock(fds[mount], fcntl.LOCK_UN)
            state[1] = end
            yield pause(0.01)

    def read(self, mount, longest_pause=0.01):
        fd = os.open(self.paths[mount], os.O_RDONLY)
        while True:
            epoch, filled, _ = self.state
            data = os.pread(fd, ARRAY_MAX, 0)
            end = os.fstat(fd).st_size
            most = self.state[2]

            if epoch == self.state[0] and epoch % 2 == 0:
                assert filled <= len(data) <= end <= most
                is_right = data[:filled] == PATTERN[:filled]
                assert is_right, f"{data[:filled].count(0)} zeroes in {filled} bytes"
            assert all(found in (0, due) for found, due in zip(data[filled:], PATTERN[filled:], strict=False))
            yield pause(longest_pause)


def burn():
    while True:
        yield sum(range(100000))


@pytest.fixture(scope="module")
def tops(cluster):
    return [cluster.mount(name) for name in "ab"]


def test_stat_covers_what_a_read_has_returned_of_a_new_file(tops):
    """Its first sizes reach a kernel that has none of its pages."""
    for number in range(size(400, 50)):
        array = Array(tops, f"new-{number}")
        readers = {f"read {reader}": array.read(reader % 2, 0.002) for reader in range(4)}
        _, failures = run_all({"extend and fill": array.grow()} | readers, 0)
        assert not failures, "\n".join(f"{name}: {failure}" for name, failure in failures.items())


def test_no_reader_gets_a_wrong_byte_or_size(tops):
    log = Log(tops)
    array = Array(tops)
    workers = {"extend and fill": array.grow()}
    for mount, top in enumerate(tops):
        own = log.workers(mount) | {"read array": array.read(mount)}
        workers |= {f"{name} on {top.name}": worker for name, worker in own.items()}
    # In the gate, the other parts are the load.
    workers |= {f"burn {number}": burn() for number in range(size(2 * os.cpu_count(), 0))}

    steps, failures = run_all(workers, SECONDS)
    print(steps)
    assert not failures, "\n".join(f"{name}: {failure}" for name, failure in failures.items())
    assert min(steps.values()) >= 5, steps
    for path in log.paths:
        log.check_counters(lambda path=path: path.read_bytes()[:HEADER])
