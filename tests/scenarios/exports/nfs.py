"""Ganesha, and an NFS 4.0 client (RFC 7530) that never looks a handle up again or repeats a call."""

import contextlib
import itertools
import os
import socket
import struct

from harness.basics import PATIENCE

from .exporter import Exporter

USER = 1000
GROUP = 2000
NOENT, IO, ACCESS, STALE, DENIED = 2, 5, 13, 70, 10010
CLOSE, GETATTR, GETFH, LOCK, LOCKU, LOOKUP, OPEN, OPEN_CONFIRM = 4, 9, 10, 12, 14, 15, 18, 20
PUTFH, PUTROOTFH, READ, REMOVE, SETCLIENTID, SETCLIENTID_CONFIRM, WRITE = 22, 24, 25, 28, 35, 36, 38
UNSTABLE, FILE_SYNC = 0, 2
WRITE_LOCK = 2
READ_AND_WRITE = 3
FSID_AND_FILEID = 1 << 8 | 1 << 20
ANONYMOUS = bytes(16)


class Ganesha(Exporter):
    example = "ganesha.conf"
    port = 2049
    state = ["/var/lib/nfs"]

    def command(self):
        return ["ganesha.nfsd", "-F", "-f", self.config, "-L", "STDERR", "-p", "/run/ganesha.pid"]

    def start_server(self):
        (self.cluster.logs / "server.log").touch()
        logged = len(self.cluster.log("server"))
        super().start_server()
        self.cluster.wait_logged("server", "NOT IN GRACE", logged)
        return self


class NfsError(Exception):
    """Its argument is the status."""


def url(path=""):
    return f"nfs://127.0.0.1/share/{path}?version=4&uid={USER}&gid={USER}"


def words(*numbers):
    return struct.pack(f">{len(numbers)}I", *numbers)


def longs(*numbers):
    return struct.pack(f">{len(numbers)}Q", *numbers)


def opaque(data):
    return words(len(data)) + data + bytes(-len(data) % 4)


def first_opaque(data):
    return data[4 : 4 + int.from_bytes(data[:4])]


def exchange(message):
    """One call on a new connection from a privileged port."""
    for port in range(1023, 0, -1):
        with contextlib.suppress(OSError):
            connection = socket.create_connection(("127.0.0.1", Ganesha.port), PATIENCE, ("127.0.0.1", port))
            break
    else:
        raise ConnectionError("cannot connect to Ganesha")

    last_fragment = 1 << 31
    with connection, connection.makefile("rb") as replies:
        connection.sendall(words(last_fragment | len(message)) + message)
        return replies.read(int.from_bytes(replies.read(4)) - last_fragment)


def compound(*operations):
    """Returns the result of the last operation. The others must have none."""
    # A call in RPC 2, of NFS 4's procedure 1, with AUTH_SYS and one supplementary group.
    user = words(0) + opaque(b"test") + words(USER, USER, 1, GROUP)
    header = os.urandom(4) + words(0, 2, 100003, 4, 1, 1) + opaque(user) + words(0, 0)
    reply = exchange(header + opaque(b"") + words(0, len(operations)) + b"".join(operations))

    assert reply[4:24] == words(1, 0, 0, 0, 0), "the call was not accepted"
    if status := int.from_bytes(reply[24:28]):
        raise NfsError(status)
    return reply[36 + 8 * len(operations) :]


def status_of(function, *arguments):
    try:
        function(*arguments)
    except NfsError as error:
        return error.args[0]
    return 0


class Handle:
    state = ANONYMOUS

    def __init__(self, path, below=None):
        start = [below.select] if below else [words(PUTROOTFH), words(LOOKUP) + opaque(b"share")]
        steps = [words(LOOKUP) + opaque(name.encode()) for name in path.split("/") if name]
        self.select = words(PUTFH) + compound(*start, *steps, words(GETFH))

    def call(self, operation, *arguments):
        return compound(self.select, words(operation) + b"".join(arguments))

    def identity(self):
        return self.call(GETATTR, words(1, FSID_AND_FILEID))

    def read(self):
        return first_opaque(self.call(READ, self.state, longs(0), words(4096))[4:])

    def remove(self, name):
        self.call(REMOVE, opaque(name.encode()))

    def write(self, data, offset=0):
        """Asks for no sync. Returns how stable the server says that the data is."""
        reply = self.call(WRITE, self.state, longs(offset), words(UNSTABLE), opaque(data))
        assert reply[:4] == words(len(data))
        return int.from_bytes(reply[4:8])


class OpenFile(Handle):
    """A file at the top of the share, opened by a new client."""

    def __init__(self, name):
        super().__init__(name)
        no_callback = words(0) + opaque(b"tcp") + opaque(b"127.0.0.1.0.0") + words(0)
        offer = compound(words(SETCLIENTID) + bytes(8) + opaque(os.urandom(8).hex().encode()) + no_callback)
        compound(words(SETCLIENTID_CONFIRM) + offer)
        self.client = offer[:8]
        self.sequence = map(words, itertools.count())

        access = words(READ_AND_WRITE, 0)
        existing = words(0, 0) + opaque(name.encode())
        opened = Handle("").call(OPEN, next(self.sequence), access, self.new_owner(), existing)
        self.state = self.call(OPEN_CONFIRM, opened[:16], next(self.sequence))

    def close(self):
        self.call(CLOSE, next(self.sequence), self.state)

    def new_owner(self):
        return self.client + opaque(os.urandom(8))

    def lock(self, start, length):
        locker = words(True) + next(self.sequence) + self.state + words(0) + self.new_owner()
        return self.call(LOCK, words(WRITE_LOCK, False), longs(start, length), locker)

    def unlock(self, held, start, length):
        self.call(LOCKU, words(WRITE_LOCK, 1), held, longs(start, length))
