"""A stand-in for dfs-mount in a takeover, written from docs/WIRE.md.

As a program, it is a new process that fails in the way that its first argument names.
"""

import os
import signal
import socket
import struct
import sys
import time

GREETING, REQUEST, SETUP, PREPARED, SNAPSHOT, SERVING, DONE, FAILED = range(1, 9)


def field(number, payload=b""):
    """A length-delimited protobuf field of less than 16 KiB."""
    size = len(payload)
    return bytes([number << 3 | 2, *([size] if size < 128 else [size & 127 | 128, size >> 7])]) + payload


def send(stream, kind, payload=b"", version=1):
    body = field(kind, payload)
    stream.sendall(b"DFST" + struct.pack("<II", version, len(body)) + body)


def receive(stream):
    """The kind of the next frame, and its encoded body."""
    with stream.makefile("rb", buffering=0) as reader:
        magic, version, length = struct.unpack("<4sII", reader.read(12))
        assert (magic, version) == (b"DFST", 1)
        body = b""
        while len(body) < length:
            body += (piece := reader.read(length - len(body)))
            assert piece
    return body[0] >> 3, body


def request(path, program):
    """Asks the process that listens on a control socket to start a program. Returns its last frame."""
    with socket.socket(socket.AF_UNIX) as stream:
        stream.settimeout(30)
        stream.connect(str(path))
        greeting = receive(stream)
        if greeting[0] != GREETING:
            return greeting
        send(stream, REQUEST, field(1, os.fsencode(program)))
        return receive(stream)


def fail(how):
    stream = socket.socket(fileno=0)
    assert receive(stream)[0] == SETUP
    if how == "exits_early":
        sys.exit(3)
    send(stream, PREPARED, version=99 if how == "unknown_version" else 1)
    if how == "unknown_version":
        time.sleep(30)
    assert receive(stream)[0] == SNAPSHOT

    if how == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(30)


if __name__ == "__main__":
    fail(sys.argv[1])
