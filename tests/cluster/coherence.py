"""Two mounts of one cluster show one truth: coherence.py MOUNT-A MOUNT-B [TEST…]. DFS_ROUNDS scales the random
ones, DFS_SECONDS how long many work in one directory."""

import ctypes
import errno
import fcntl
import mmap
import multiprocessing
import os
import platform
import random
import signal
import struct
import subprocess
import sys
import threading
import time
import unittest

MOUNTS = [os.path.abspath(sys.argv.pop(1)), os.path.abspath(sys.argv.pop(1))]
ROUNDS = int(os.environ.get("DFS_ROUNDS", "10000"))
SECONDS = int(os.environ.get("DFS_SECONDS", "10"))
SEED = int(os.environ.get("DFS_SEED", "1"))


def read(path):
    with open(path, "rb") as file:
        return file.read()


def aio_write(fd, data):
    """Writes through io_submit(2). Fails as write(2) does, with ENOSYS where there is no such call."""
    numbers = {"x86_64": (206, 209, 208, 207), "aarch64": (0, 2, 4, 1)}
    if platform.machine() not in numbers:
        raise OSError(errno.ENOSYS, "")
    setup, submit, getevents, destroy = numbers[platform.machine()]
    libc = ctypes.CDLL(None, use_errno=True)

    def call(number, *arguments):
        if libc.syscall(number, *arguments) < 0:
            raise OSError(ctypes.get_errno(), "")
    context, event = ctypes.c_ulong(), ctypes.create_string_buffer(32)
    buffer = ctypes.create_string_buffer(data, len(data))
    # struct iocb, with IOCB_CMD_PWRITE.
    request = struct.pack("QIIHhIQQqQII", 0, 0, 0, 1, 0, fd, ctypes.addressof(buffer), len(data), 0, 0, 0, 0)
    request = ctypes.create_string_buffer(request, len(request))
    call(setup, 1, ctypes.byref(context))
    try:
        call(submit, context, 1, ctypes.byref(ctypes.c_void_p(ctypes.addressof(request))))
        call(getevents, context, 1, 1, event, None)
    finally:
        call(destroy, context)
    result = struct.unpack("QQqq", event.raw)[2]
    if result < 0:
        raise OSError(-result, "")
    return result


def processes(work, arguments):
    """Runs `work` in a process for each of the arguments; their answers, in order. Whoever takes too long is killed."""
    def child(pipe, argument):
        try:
            pipe.send((True, work(*argument)))
        except BaseException as error:  # pylint: disable=broad-except
            pipe.send((False, f"{type(error).__name__}: {error}"))
    running = []
    for argument in arguments:
        ours, theirs = multiprocessing.Pipe()
        process = multiprocessing.Process(target=child, args=(theirs, argument))
        process.start()
        theirs.close()
        running.append((process, ours))
    answers = []
    for process, pipe in running:
        answers.append(pipe.recv() if pipe.poll(300) else (False, "took too long"))
        process.join(5)
        if process.is_alive():
            process.kill()
    for good, answer in answers:
        if not good:
            raise AssertionError(answer)
    return [answer for _, answer in answers]


class Base(unittest.TestCase):
    def setUp(self):
        self.name = self.id().rsplit(".", 1)[-1]
        os.mkdir(os.path.join(MOUNTS[0], self.name))
        self.dirs = [os.path.join(mount, self.name) for mount in MOUNTS]

    def at(self, mount, name):
        return os.path.join(self.dirs[mount], name)

    def fails(self, number, work, *arguments):
        with self.assertRaises(OSError) as caught:
            work(*arguments)
        self.assertEqual(caught.exception.errno, number)


class Truth(Base):
    """What one mount did when its call returned, the very next call on the other one sees."""

    def test_random_rounds(self):
        rng = random.Random(SEED)
        files = {}   # name: (content, mode, xattr)
        handles = {}   # (mount, name): file open for reading since some round ago
        count = 0

        def check(mount, name):
            path = self.at(mount, name)
            if name not in files:
                self.fails(errno.ENOENT, os.stat, path)
                self.assertNotIn(name, os.listdir(self.dirs[mount]))
                return
            content, mode, xattr = files[name]
            what = rng.randrange(6)
            if what == 0:
                stat = os.stat(path)
                self.assertEqual((stat.st_size, stat.st_mode & 0o777), (len(content), mode))
            elif what == 1:
                self.assertEqual(read(path), content)
            elif what == 2:
                self.assertEqual(sorted(os.listdir(self.dirs[mount])), sorted(files))
            elif what == 3 and xattr is not None:
                self.assertEqual(os.getxattr(path, "user.x"), xattr)
            elif what == 4:
                # A file that has been open here all the time, its pages read before.
                if (mount, name) not in handles:
                    handles[mount, name] = os.open(path, os.O_RDONLY)
                self.assertEqual(os.pread(handles[mount, name], len(content) + 100, 0), content)
            else:
                self.assertEqual({entry.name: entry.stat().st_size for entry in os.scandir(self.dirs[mount])},
                                 {name: len(file[0]) for name, file in files.items()})

        for turn in range(ROUNDS):
            one = rng.randrange(2)
            other = 1 - one
            names = list(files)
            op = rng.randrange(9) if names else 0
            name = rng.choice(names) if names else None
            if op == 0 or len(files) < 3:
                count += 1
                name = f"f{count}"
                content = rng.randbytes(rng.choice([0, 1, 100, 5000, 20000]))
                with open(self.at(one, name), "xb") as file:
                    file.write(content)
                files[name] = (content, os.stat(self.at(one, name)).st_mode & 0o777, None)
            elif op == 1:
                content, mode, xattr = files[name]
                offset, data = rng.randrange(len(content) + 50), rng.randbytes(rng.choice([1, 10, 3000]))
                fd = os.open(self.at(one, name), os.O_WRONLY)
                # Seen when write returns, not only when the file is closed.
                os.pwrite(fd, data, offset)
                content = content.ljust(offset, b"\0")
                files[name] = (content[:offset] + data + content[offset + len(data):], mode, xattr)
                check(other, name)
                os.close(fd)
            elif op == 2:
                content, mode, xattr = files[name]
                size = rng.randrange(len(content) + 100)
                os.truncate(self.at(one, name), size)
                files[name] = (content[:size].ljust(size, b"\0"), mode, xattr)
            elif op == 3:
                content, _, xattr = files[name]
                mode = rng.choice([0o600, 0o644, 0o755, 0o640])
                os.chmod(self.at(one, name), mode)
                files[name] = (content, mode, xattr)
            elif op == 4:
                target = rng.choice([rng.choice(names), f"r{turn}"])
                os.rename(self.at(one, name), self.at(one, target))
                if target != name:
                    files[target] = files.pop(name)
                    for mount in range(2):
                        for gone in (name, target):
                            if (mount, gone) in handles:
                                os.close(handles.pop((mount, gone)))
                    check(other, name)
                name = target
            elif op == 5 and len(files) > 12:
                os.unlink(self.at(one, name))
                del files[name]
                for mount in range(2):
                    if (mount, name) in handles:
                        os.close(handles.pop((mount, name)))
            elif op == 6:
                content, mode, _ = files[name]
                os.setxattr(self.at(one, name), "user.x", xattr := rng.randbytes(20))
                files[name] = (content, mode, xattr)
            elif op == 7:
                content, mode, xattr = files[name]
                data = rng.randbytes(rng.choice([1, 100, 3000]))
                with open(self.at(one, name), "ab") as file:
                    file.write(data)
                files[name] = (content + data, mode, xattr)
            check(other, name)
            if rng.random() < 0.3:
                check(one, name)
        for fd in handles.values():
            os.close(fd)

    def test_a_mapped_page_follows(self):
        with open(self.at(0, "f"), "wb") as file:
            file.write(b"\0" * 8192)
        fds = [os.open(self.at(mount, "f"), os.O_RDWR) for mount in range(2)]
        maps = [mmap.mmap(fd, 8192, mmap.MAP_SHARED, mmap.PROT_READ | mmap.PROT_WRITE) for fd in fds]
        rng = random.Random(SEED)
        for turn in range(min(ROUNDS, 300)):
            one, at = rng.randrange(2), rng.randrange(8180)
            data = b"%08d" % turn
            maps[one][at:at + 8] = data
            maps[one].flush()
            self.assertEqual(maps[1 - one][at:at + 8], data, turn)
        for fd in fds:
            os.close(fd)

    def test_a_page_that_is_mapped_of_a_file_open_to_append_follows(self):
        with open(self.at(0, "f"), "wb") as file:
            file.write(b"\0" * 4096)
        fd = os.open(self.at(1, "f"), os.O_RDWR | os.O_APPEND)
        if tuple(int(part) for part in os.uname().release.split(".")[:2]) < (6, 6):
            self.fails(errno.ENODEV, mmap.mmap, fd, 4096, mmap.MAP_SHARED, mmap.PROT_READ)
            return os.close(fd)
        page = mmap.mmap(fd, 4096, mmap.MAP_SHARED, mmap.PROT_READ)
        with open(self.at(0, "f"), "r+b", buffering=0) as file:
            for turn in range(min(ROUNDS, 300)):
                data = b"%08d" % turn
                os.pwrite(file.fileno(), data, 0)
                self.assertEqual(page[:8], data, turn)
        os.close(fd)

    def test_dirty_mapped_pages_hold_nobody_up_and_are_not_lost(self):
        page, pages, rng, slowest = 4096, 16, random.Random(SEED), 0
        content = bytearray(pages * page)
        with open(self.at(0, "f"), "wb") as file:
            file.write(content)
        fds = [os.open(self.at(mount, "f"), os.O_RDWR) for mount in range(2)]
        maps = [mmap.mmap(fd, len(content), mmap.MAP_SHARED, mmap.PROT_READ | mmap.PROT_WRITE) for fd in fds]
        for turn in range(min(ROUNDS, 400)):
            # Each mount has pages of its own, as stores reach the file by whole pages.
            for one in range(2):
                at, data = page * (2 * rng.randrange(pages // 2) + one), b"%08d" % turn
                maps[one][at:at + 8] = data
                content[at:at + 8] = data
            one = rng.randrange(2)
            at, data = page * (2 * rng.randrange(pages // 2) + one) + 100, b"w%07d" % turn
            began = time.monotonic()
            if rng.random() < 0.2:
                os.truncate(self.at(one, "f"), len(content))
            elif rng.random() < 0.2:
                content.append(0)
                os.ftruncate(fds[one], len(content))
            else:
                os.pwrite(fds[one], data, at)
                content[at:at + 8] = data
            slowest = max(slowest, time.monotonic() - began)
        for one in maps:
            one.flush()
        for mount in range(2):
            self.assertEqual(read(self.at(mount, "f")), content)
        for fd in fds:
            os.close(fd)
        # Who does not give a lease back is cut off after ten seconds.
        self.assertLess(slowest, 9, "a client was cut off")
        print(f"beside dirty pages: slowest call {slowest * 1000:.0f} ms", file=sys.stderr)

    def test_tail_follows(self):
        open(self.at(0, "log"), "wb").close()
        reader = os.open(self.at(1, "log"), os.O_RDONLY)
        with open(self.at(0, "log"), "ab", buffering=0) as log:
            for turn in range(min(ROUNDS, 500)):
                line = b"line %d\n" % turn
                log.write(line)
                self.assertEqual(os.read(reader, 1000), line)
        os.close(reader)

    def test_what_is_unlinked_elsewhere_stays_open_here(self):
        with open(self.at(0, "f"), "wb") as file:
            file.write(b"still there")
        fd = os.open(self.at(1, "f"), os.O_RDWR)
        os.unlink(self.at(0, "f"))
        self.fails(errno.ENOENT, os.stat, self.at(1, "f"))
        time.sleep(0.3)   # longer than the master takes to free what nobody has open
        self.assertEqual(os.pread(fd, 100, 0), b"still there")
        os.pwrite(fd, b"more", 11)
        os.fsync(fd)
        self.assertEqual((os.pread(fd, 100, 0), os.fstat(fd).st_nlink), (b"still theremore", 0))
        os.close(fd)

    def test_a_directory_that_is_removed_elsewhere_is_an_empty_one_for_who_has_it_open(self):
        os.mkdir(self.at(0, "d"))
        fd = os.open(self.at(1, "d"), os.O_RDONLY)
        self.addCleanup(os.close, fd)
        os.rmdir(self.at(0, "d"))
        self.fails(errno.ENOENT, os.stat, self.at(1, "d"))
        # Longer than the master takes to free what nobody has open.
        ends = time.monotonic() + 0.5
        while time.monotonic() < ends:
            self.assertEqual((os.fstat(fd).st_nlink, os.listdir(fd)), (0, []))
        os.fchmod(fd, 0o700)
        self.assertEqual(os.fstat(fd).st_mode & 0o777, 0o700)

    def test_a_read_after_a_write_ends_where_the_other_mount_has_put_the_end(self):
        rng = random.Random(SEED)
        fds = [os.open(self.at(mount, "f"), os.O_RDWR | os.O_CREAT) for mount in range(2)]
        for fd in fds:
            self.addCleanup(os.close, fd)
        for turn in range(min(ROUNDS, 300)):
            size = rng.randrange(4096, 50000)
            os.ftruncate(fds[1], size)
            os.pwrite(fds[0], b"x" * rng.choice([1, 4096]), 0)
            self.assertEqual(len(os.pread(fds[0], size + 100, 0)), size, f"round {turn}")

    def appends_after_fcntl(self, flags, lengths):
        """fdopen(3) and make set O_APPEND on an open descriptor. Only some rounds read, which refreshes the kernel's size."""
        rng = random.Random(SEED)
        fds = [os.open(self.at(mount, "f"), os.O_RDWR | os.O_CREAT | flags) for mount in range(2)]
        for fd in fds:
            self.addCleanup(os.close, fd)
            fcntl.fcntl(fd, fcntl.F_SETFL, flags | os.O_APPEND)
        expected = b""
        for turn in range(1, 121):
            if turn % 25 == 0:
                expected = expected[:rng.choice(lengths)]
                os.ftruncate(rng.choice(fds), len(expected))
            data = rng.randbytes(rng.choice(lengths))
            mount = rng.randrange(2)
            self.assertEqual(os.write(fds[mount], data), len(data))
            expected += data
            if turn % 4 == 0:
                for reader in (mount, 1 - mount):
                    self.assertTrue(os.pread(fds[reader], len(expected) + 4096, 0) == expected, f"round {turn}")

    def test_appends_after_fcntl_overwrite_nothing(self):
        self.appends_after_fcntl(0, [1, 100, 4096, 5000, 20000])

    def test_direct_appends_after_fcntl_overwrite_nothing(self):
        self.appends_after_fcntl(os.O_DIRECT, [512, 4096, 20480])

    def fails_and_cuts_nothing(self, flags, write):
        """A write that goes beyond the size which the kernel knows, and fails; the other mount has made the file longer."""
        page = mmap.mmap(-1, 4096)
        page.write(b"a" * 4096)
        fd = os.open(self.at(0, "f"), os.O_WRONLY | os.O_CREAT | os.O_DSYNC | flags)
        self.addCleanup(os.close, fd)
        self.assertEqual(os.writev(fd, [page]), 4096)
        with open(self.at(1, "f"), "ab") as file:
            file.write(b"b" * 5000)
        holder = os.open(self.at(1, "f"), os.O_RDONLY)
        self.addCleanup(os.close, holder)
        # FS_IOC_SETFLAGS, FS_IMMUTABLE_FL: the masters take nothing more for it, whoever has it open.
        fcntl.ioctl(holder, 0x40086602, struct.pack("l", 0x10))
        try:
            self.fails(errno.EPERM, write, fd, page)
        finally:
            fcntl.ioctl(holder, 0x40086602, struct.pack("l", 0))
        for mount in range(2):
            self.assertEqual(read(self.at(mount, "f")), b"a" * 4096 + b"b" * 5000)
        # The next one is not taken for the one that failed.
        self.assertEqual(os.writev(fd, [page]), 4096)

    def test_a_direct_write_that_fails_cuts_nothing(self):
        self.fails_and_cuts_nothing(os.O_DIRECT, lambda fd, page: os.writev(fd, [page]))

    def test_an_append_that_fails_cuts_nothing(self):
        self.fails_and_cuts_nothing(os.O_APPEND, lambda fd, page: os.writev(fd, [page]))

    def test_a_direct_write_from_a_bad_address_cuts_nothing(self):
        fd = os.open(self.at(0, "f"), os.O_RDWR | os.O_CREAT | os.O_DIRECT)
        self.addCleanup(os.close, fd)
        self.assertEqual(os.writev(fd, [mmap.mmap(-1, 4096)]), 4096)
        with open(self.at(1, "f"), "ab") as file:
            file.write(b"b" * 5000)
        libc = ctypes.CDLL(None, use_errno=True)
        written = libc.pwrite(fd, ctypes.c_void_p(4096), ctypes.c_size_t(4096), ctypes.c_long(4096))
        self.assertEqual((written, ctypes.get_errno()), (-1, errno.EFAULT))
        self.assertEqual(read(self.at(1, "f")), bytes(4096) + b"b" * 5000)
        os.ftruncate(fd, 10)
        self.assertEqual(read(self.at(1, "f")), bytes(10))

    def test_an_asynchronous_append_that_fails_cuts_nothing(self):
        with open(self.at(0, "other"), "wb") as file:
            try:
                aio_write(file.fileno(), b"x")
            except OSError as error:
                if error.errno != errno.ENOSYS:
                    raise
                self.skipTest("no io_submit(2)")
        self.fails_and_cuts_nothing(os.O_APPEND, lambda fd, page: aio_write(fd, page[:]))


class Races(Base):
    def test_exclusive_creates_have_one_winner(self):
        rounds = ROUNDS

        def work(mount, start):
            won = []
            for turn in range(start, rounds):
                try:
                    os.close(os.open(self.at(mount, f"f{turn}"), os.O_CREAT | os.O_EXCL | os.O_WRONLY))
                    won.append(turn)
                except FileExistsError:
                    pass
            return won
        answers = processes(work, [(mount, 0) for mount in (0, 1)])
        self.assertEqual(sorted(answers[0] + answers[1]), list(range(rounds)))

    def test_what_both_rename_to_the_same_name_has_one_winner(self):
        """Who takes jobs out of a queue goes by that. A kernel that finds the file under both names says 0 and asks nobody."""
        jobs = min(ROUNDS, 500)
        for name in ("new", "taken"):
            os.mkdir(self.at(0, name))
        for job in range(jobs):
            with open(self.at(0, f"new/{job}"), "wb"):
                pass

        listed = multiprocessing.Barrier(2)

        def work(mount):
            won = []
            # As everybody does who looks for jobs: the kernel knows the old names then.
            for job in os.listdir(self.at(mount, "new")):
                os.stat(self.at(mount, f"new/{job}"))
            listed.wait(120)
            for job in range(jobs):
                try:
                    os.rename(self.at(mount, f"new/{job}"), self.at(mount, f"taken/{job}"))
                    won.append(job)
                except FileNotFoundError:
                    pass
            return won
        answers = processes(work, [(mount,) for mount in (0, 1)])
        self.assertEqual(sorted(answers[0] + answers[1]), list(range(jobs)))

    def test_appended_lines_are_whole(self):
        lines = 2 * ROUNDS

        def work(mount, who):
            fd = os.open(self.at(mount, "log"), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
            for turn in range(lines):
                line = b"%d %d %s\n" % (who, turn, b"x" * (turn % 60))
                if os.write(fd, line) != len(line):
                    raise AssertionError("a short write")
            os.close(fd)
        processes(work, [(who % 2, who) for who in range(4)])
        for mount in range(2):
            seen = [-1] * 4
            for line in read(self.at(mount, "log")).splitlines():
                who, turn, fill = line.split(b" ") if line.count(b" ") == 2 else (b"9", b"9", line)
                who, turn = int(who), int(turn)
                self.assertEqual((turn, fill), (seen[who] + 1, b"x" * (turn % 60)))
                seen[who] = turn
            self.assertEqual(seen, [lines - 1] * 4)

    def test_a_maildir_delivers_each_message_once_and_whole(self):
        names = [f"{number:05}" for number in range(ROUNDS // 4)]
        for folder in ("tmp", "new", "cur"):
            os.mkdir(self.at(0, folder))

        def deliver():
            for name in names:
                with open(self.at(0, f"tmp/{name}"), "xb", buffering=0) as file:
                    file.write(name.encode() * 400)
                    os.fsync(file.fileno())
                os.link(self.at(0, f"tmp/{name}"), self.at(0, f"new/{name}"))
                os.unlink(self.at(0, f"tmp/{name}"))

        def collect():
            messages = []
            while len(messages) < len(names):
                time.sleep(0.01)
                for name in os.listdir(self.at(1, "new")):
                    os.rename(self.at(1, f"new/{name}"), self.at(1, f"cur/{name}"))
                    messages.append(read(self.at(1, f"cur/{name}")))
            return messages
        _, messages = processes(lambda work: work(), [(deliver,), (collect,)])
        self.assertEqual(sorted(messages), [name.encode() * 400 for name in names])
        self.assertEqual([sorted(os.listdir(self.at(0, folder))) for folder in ("tmp", "new", "cur")], [[], [], names])

    def test_who_follows_a_file_never_reads_zeroes(self):
        """A kernel that hears of a new end too early shows what its old last page has behind the old one."""
        self.followed(adders=[0, 1, 1], followers=[0, 0, 1], pause=0.01, seconds=6)

    def test_several_who_follow_a_file_without_a_pause_read_no_zeroes(self):
        """Who is told a new end clears the rest of its page when he gets to it, also what was appended since."""
        self.followed(adders=[0], followers=[0] * 4, pause=0, seconds=2)

    def followed(self, adders, followers, pause, seconds):
        """Programs on these mounts append to a file, and others read it to its end again and again."""
        open(self.at(0, "log"), "wb").close()
        adding = multiprocessing.Value("i", len(adders))

        def add(mount, end):
            fd, done = os.open(self.at(mount, "log"), os.O_WRONLY | os.O_APPEND), 0
            while time.monotonic() < end:
                os.write(fd, b"%d %s\n" % (done, b"x" * (done * 37 % 200)))
                done += 1
            with adding.get_lock():
                adding.value -= 1
            return done

        def follow(mount, end):
            fd, seen = os.open(self.at(mount, "log"), os.O_RDONLY), 0
            while time.monotonic() < end + 120:
                complete = adding.value == 0
                data = os.read(fd, 65536)
                if b"\0" in data:
                    raise AssertionError(f"mount {mount} has {data.count(0)} zeroes at {seen + data.index(0)}")
                if not data:
                    if complete:
                        break
                    time.sleep(pause)
                seen += len(data)
            return seen
        works = [(add, mount) for mount in adders] + [(follow, mount) for mount in followers]
        end = time.monotonic() + seconds
        done = processes(lambda work, mount: work(mount, end), works)
        self.assertEqual(done[len(adders):], [os.stat(self.at(0, "log")).st_size] * len(followers))

    def test_one_directory_for_all(self):
        seconds = SECONDS

        def work(mount, who):
            rng, slowest, done, end = random.Random(who), 0, 0, time.monotonic() + seconds
            while time.monotonic() < end:
                name, other = (self.at(mount, f"n{rng.randrange(20)}") for _ in range(2))
                began = time.monotonic()
                try:
                    what = rng.randrange(3)
                    if what == 0:
                        os.close(os.open(name, os.O_CREAT | os.O_WRONLY))
                    elif what == 1:
                        os.rename(name, other)
                    else:
                        os.unlink(name)
                except FileNotFoundError:
                    pass
                slowest, done = max(slowest, time.monotonic() - began), done + 1
            return slowest, done
        alone = processes(work, [(0, who) for who in range(4)])
        answers = processes(work, [(who % 2, who) for who in range(8)])
        rates = [sum(answer[1] for answer in all_of_them) / seconds for all_of_them in (alone, answers)]
        print(f"slowest {max(a[0] for a in answers):.3f} s, {rates[1]:.0f} /s, {rates[0]:.0f} /s with one mount", file=sys.stderr)
        # Who does not give a lease back is cut off after ten seconds.
        self.assertLess(max(answer[0] for answer in answers), 9)
        self.assertEqual(sorted(os.listdir(self.dirs[0])), sorted(os.listdir(self.dirs[1])))

    def test_a_listing_is_never_older_than_its_opening(self):
        """Many list one directory, some of them slowly, while names come and go in it on both mounts."""
        for number in range(300):
            with open(self.at(0, "ground%03d" % number), "wb"):
                pass

        def change(mount, who):
            rounds, end = 0, time.monotonic() + SECONDS
            before = None
            while time.monotonic() < end:
                name = f"{who}.{rounds}"
                with open(self.at(mount, name), "wb"):
                    pass
                if before:
                    os.unlink(self.at(mount, before))
                for look in (mount, 1 - mount):
                    names = os.listdir(self.dirs[look])
                    if name not in names or (before and before in names) or len(set(names)) != len(names):
                        raise AssertionError(f"{name} made, {before} removed on {mount}, listed on {look}: {sorted(names)}")
                    if sum(name.startswith("ground") for name in names) != 300:
                        raise AssertionError("names that nobody touched are missing")
                before, rounds = name, rounds + 1
            return rounds

        def dawdle(mount, seed):
            chance, rounds, end = random.Random(seed), 0, time.monotonic() + SECONDS
            while time.monotonic() < end:
                fd = os.open(self.dirs[mount], os.O_RDONLY | os.O_DIRECTORY)
                with os.scandir(fd) as entries:
                    for number, _ in enumerate(entries):
                        if number == chance.randrange(1, 300):
                            time.sleep(chance.random() / 50)
                os.close(fd)
                rounds += 1
            return rounds
        jobs = [(change, mount, f"{mount}.{who}") for mount in range(2) for who in range(2)]
        jobs += [(dawdle, mount, SEED + who) for mount in range(2) for who in range(2)]
        done = processes(lambda work, *arguments: work(*arguments), jobs)
        print(f"{sum(done[:4])} changes, {sum(done[4:])} slow listings", file=sys.stderr)
        self.assertGreater(min(done), 0)

    def test_a_new_owner_may_at_once_and_an_old_one_may_not(self):
        """The kernel decides by the owner that it has: it must not have an old one, also if nobody looked at the file since."""
        names = ["own%d" % number for number in range(20)]
        for name in names:
            with open(self.at(0, name), "wb"):
                pass

        def work(user, expected):
            # Others may not search what is above it.
            os.chdir(self.dirs[1])
            os.setgroups([])
            os.setresgid(user, user, user)
            os.setresuid(user, user, user)
            for name in names:
                try:
                    os.utime(name, (1, 1))
                    code = 0
                except OSError as error:
                    code = error.errno
                if code != expected:
                    raise AssertionError(f"{name}: errno {code}, not {expected}")

        for owner, code in [(1234, 0), (0, errno.EPERM), (1234, 0)]:
            for entry in os.scandir(self.dirs[1]):
                entry.stat()
            for name in names:
                os.chown(self.at(0, name), owner, owner)
            processes(work, [(1234, code)])

    def test_both_show_the_mode_that_was_set_last(self):
        """Also the kernel that is told of its own change when the other's is made already."""
        with open(self.at(0, "mode"), "wb"):
            pass
        together = multiprocessing.Barrier(len(MOUNTS), timeout=60)

        def work(mount):
            path, seen = self.at(mount, "mode"), []
            for turn in range(min(ROUNDS, 1000)):
                os.stat(path)
                together.wait()
                os.chmod(path, 0o600 | turn % 8 << 3 | mount)
                together.wait()
                seen.append(oct(os.stat(path).st_mode))
            return seen
        one, other = processes(work, [(0,), (1,)])
        self.assertEqual(one, other)

    def test_locks_exclude_across_mounts(self):
        with open(self.at(0, "n"), "wb") as file:
            file.write(b"0")
        rounds = min(ROUNDS, 300)

        def work(mount, kind):
            fd = os.open(self.at(mount, "n"), os.O_RDWR)
            for _ in range(rounds):
                if kind == "flock":
                    fcntl.flock(fd, fcntl.LOCK_EX)
                else:
                    fcntl.lockf(fd, fcntl.LOCK_EX)
                number = int(os.pread(fd, 100, 0))
                os.pwrite(fd, b"%d" % (number + 1), 0)
                if kind == "flock":
                    fcntl.flock(fd, fcntl.LOCK_UN)
                else:
                    fcntl.lockf(fd, fcntl.LOCK_UN)
        for kind in ("flock", "fcntl"):
            processes(work, [(mount, kind) for mount in range(2)])
        self.assertEqual(read(self.at(1, "n")), b"%d" % (4 * rounds))

    def test_a_waiter_wakes_at_once(self):
        fds = [os.open(self.at(mount, "l"), os.O_RDWR | os.O_CREAT) for mount in range(2)]
        waits = []
        for _ in range(20):
            fcntl.flock(fds[0], fcntl.LOCK_EX)
            woken = []
            waiter = threading.Thread(target=lambda: (fcntl.flock(fds[1], fcntl.LOCK_EX), woken.append(time.monotonic())))
            waiter.start()
            time.sleep(0.05)
            self.assertEqual(woken, [])
            released = time.monotonic()
            fcntl.flock(fds[0], fcntl.LOCK_UN)
            waiter.join(10)
            waits.append(woken[0] - released)
            fcntl.flock(fds[1], fcntl.LOCK_UN)
        # A busy machine holds up some of them. Who only looked now and then would mostly be late.
        self.assertLess(sorted(waits)[len(waits) // 2], 0.1, waits)
        for fd in fds:
            os.close(fd)

    def test_two_writers_of_one_file(self):
        size, seconds = 4096, 5
        open(self.at(0, "f"), "wb").close()

        def work(mount, who):
            fd = os.open(self.at(mount, "f"), os.O_RDWR)
            done, end = 0, time.monotonic() + seconds
            while time.monotonic() < end:
                os.pwrite(fd, bytes([who]) * size, (2 * (done % 64) + who) * size)
                done += 1
            os.close(fd)
            return done
        done = processes(work, [(0, 0), (1, 1)])
        print(f"two writers: {done[0] / seconds:.0f} and {done[1] / seconds:.0f} writes/s", file=sys.stderr)
        for mount in range(2):
            content = read(self.at(mount, "f"))
            for block in range(0, len(content) // size):
                who = content[block * size:(block + 1) * size]
                self.assertEqual(who, bytes([block % 2]) * size, (mount, block))
        self.assertGreater(min(done), 0)

    def test_counters_that_share_a_page_lose_nothing_under_locks(self):
        size, records, seconds = 512, 7, 4
        with open(self.at(0, "f"), "wb") as file:
            file.write(bytes(records * size))

        def count(mount):
            fd, done, end = os.open(self.at(mount, "f"), os.O_RDWR), 0, time.monotonic() + seconds
            while time.monotonic() < end:
                at = random.randrange(records) * size
                fcntl.lockf(fd, fcntl.LOCK_EX, size, at)
                number = int.from_bytes(os.pread(fd, 8, at), "big")
                os.pwrite(fd, (number + 1).to_bytes(8, "big"), at)
                fcntl.lockf(fd, fcntl.LOCK_UN, size, at)
                done += 1
            return done
        done = processes(count, [(0,), (0,), (1,), (1,)])
        content = read(self.at(1, "f"))
        self.assertEqual(sum(int.from_bytes(content[at * size:][:8], "big") for at in range(records)), sum(done))

    def test_the_end_under_a_lock_is_behind_what_others_have_added(self):
        seconds = 4
        open(self.at(0, "f"), "wb").close()

        def add(mount):
            fd, done, end = os.open(self.at(mount, "f"), os.O_RDWR), 0, time.monotonic() + seconds
            while time.monotonic() < end:
                fcntl.lockf(fd, fcntl.LOCK_EX)
                os.lseek(fd, 0, os.SEEK_END)
                os.write(fd, b"%d %9d\n" % (mount, done))
                fcntl.lockf(fd, fcntl.LOCK_UN)
                done += 1
            return done

        def look(mount):
            end = time.monotonic() + seconds
            while time.monotonic() < end:
                os.stat(self.at(mount, "f"))
            return 0
        done = processes(lambda work, mount: work(mount), [(add, 0), (add, 1), (look, 0), (look, 1)])
        self.assertEqual(len(set(read(self.at(0, "f")).splitlines())), sum(done))

    def test_a_program_reads_what_it_has_written(self):
        page, blocks, seconds = 4096, 4, 4
        with open(self.at(0, "f"), "wb") as file:
            file.write(bytes(2 * blocks * page))

        def write(mount, length):
            fd, slowest, end = os.open(self.at(mount, "f"), os.O_RDWR), 0, time.monotonic() + seconds
            for turn in range(1 << 30):
                began = time.monotonic()
                if began > end:
                    return slowest
                # Up to the end of a page, whole or not.
                at = (mount * blocks + random.randrange(blocks) + 1) * page - length
                data = turn.to_bytes(8, "big") * (length // 8)
                os.pwrite(fd, data, at)
                slowest = max(slowest, time.monotonic() - began)
                if os.pread(fd, length, at) != data:
                    raise AssertionError(f"mount {mount} does not read what it has just written to {at}")

        def look(mount, length):
            fd, end = os.open(self.at(mount, "f"), os.O_RDONLY), time.monotonic() + seconds
            while time.monotonic() < end:
                os.pread(fd, length, random.randrange(2 * blocks) * page)
            return 0
        for length in (page, 512):
            works = [(write, 0), (write, 1), (look, 0), (look, 1)]
            slowest = max(processes(lambda work, mount: work(mount, length), works))
            self.assertLess(slowest, 10)

    def test_a_listing_does_not_wait_for_a_stream(self):
        stop = os.path.join(self.dirs[0], "stop")

        def write():
            fd = os.open(self.at(0, "stream"), os.O_WRONLY | os.O_CREAT)
            block, written, began = b"\1" * (1 << 20), 0, time.monotonic()
            while not os.path.exists(stop) and written < 4000 << 20:
                os.write(fd, block)
                written += len(block)
            os.close(fd)
            return written / (time.monotonic() - began)

        def look():
            slowest, size, looks, end = 0, 0, 0, time.monotonic() + 5
            while time.monotonic() < end + (0 if size else 120):
                began = time.monotonic()
                out = subprocess.run(["ls", "-l", self.dirs[1]], stdout=subprocess.PIPE, check=True).stdout
                slowest = max(slowest, time.monotonic() - began)
                sizes = [int(line.split()[4]) for line in out.splitlines() if line.endswith(b"stream")]
                if sizes and sizes[0] < size:
                    raise AssertionError(f"the size went back from {size} to {sizes[0]}")
                size, looks = max([size, *sizes]), looks + 1
                time.sleep(0.02)
            open(stop, "wb").close()
            return slowest, looks, size
        rate, (slowest, looks, size) = processes(lambda work: work(), [(write,), (look,)])
        print(f"ls -l: {looks} times, slowest {slowest * 1000:.0f} ms, stream {rate / (1 << 20):.0f} MiB/s", file=sys.stderr)
        self.assertGreater(size, 0)


if __name__ == "__main__":
    multiprocessing.set_start_method("fork")
    signal.alarm(1800)
    unittest.main(verbosity=2)
