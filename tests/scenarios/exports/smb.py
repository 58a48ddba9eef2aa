"""Samba, smbclient, and an SMB 2.1 client ([MS-SMB2]) for open files and locks, which smbclient lacks."""

import copy
import itertools
import os
import re
import socket
import struct

from harness.basics import PATIENCE, run

from .exporter import Exporter

USER = "daemon"
PASSWORD = "test"
NEGOTIATE, SESSION_SETUP, TREE_CONNECT, CREATE, CLOSE, FLUSH, READ, WRITE, LOCK = 0, 1, 3, 5, 6, 7, 8, 9, 10
PENDING = 0x103
MORE_PROCESSING_REQUIRED = 0xC0000016
LOCK_NOT_GRANTED = "0xc0000055"
EXCLUSIVE_AT_ONCE, UNLOCK = 0x12, 0x04
BATCH_OPLOCK = 9
READ_AND_WRITE, SHARE_ALL, OPEN_EXISTING = 3, 7, 1
# Protocol, size, credit charge, status, command, credits, message, tree and session.
HEADER = struct.Struct("<4sHHIHH8xQ4xIQ16x")


class Samba(Exporter):
    example = "smb.conf"
    port = 445
    state = ["/var/lib/samba", "/var/cache/samba", "/var/log/samba"]

    def __init__(self, sandbox, *options):
        super().__init__(sandbox)
        self.options = options
        os.makedirs("/var/lib/samba/private", exist_ok=True)
        os.makedirs("/run/samba", exist_ok=True)
        run("smbpasswd", "-c", self.config, "-s", "-a", USER, input=f"{PASSWORD}\n" * 2)

    def command(self):
        for_tests = ["--option=guest ok=yes", "--option=interfaces=127.0.0.1/8", "--debug-stdout"]
        return ["smbd", "--foreground", "--no-process-group", "-s", self.config, *for_tests, *self.options]

    def client(self, commands, check=True):
        options = ["-s", self.config, f"-U{USER}%{PASSWORD}", "--timeout", PATIENCE, "-c", commands]
        return run("smbclient", "//127.0.0.1/share", *options, cwd=self.work, check=check).stdout

    def get(self, path):
        self.client(f"get {path} copy")
        return (self.work / "copy").read_bytes()

    def listing(self, pattern="*"):
        """The sizes of the files, by their names."""
        rows = re.findall(r"(?m)^  (\S+) +[AHNR]+ +(\d+) ", self.client(f"ls {pattern}"))
        return {name: int(length) for name, length in rows}

    def previous_versions(self, path):
        return re.findall(r"(?m)^@GMT-[-.\d]+$", self.client(f"allinfo {path}"))

    def open(self, name):
        connection = self.cleanup.enter_context(socket.create_connection(("127.0.0.1", self.port), PATIENCE))
        return OpenFile(self.cleanup.enter_context(connection.makefile("rwb")), name)


class SmbError(Exception):
    """Its argument is the status, in hexadecimal."""


class OpenFile:
    """A file in a guest session of its own. Like Windows, it asks for an oplock."""

    def __init__(self, stream, name):
        self.stream = stream
        self.messages = itertools.count()
        self.session = 0
        self.tree = 0
        self.connect()
        self.open(name)

    def open(self, name):
        path = name.encode("utf-16le")
        how = struct.pack("<HxB20xI4xII4x", 57, BATCH_OPLOCK, READ_AND_WRITE, SHARE_ALL, OPEN_EXISTING)
        reply = self.call(CREATE, how + struct.pack("<HH8x", HEADER.size + 56, len(path)) + path)
        self.has_oplock = reply[2] != 0
        self.id = reply[64:80]

    def open_beside(self, name):
        """Another file in the same session."""
        other = copy.copy(self)
        other.open(name)
        return other

    def connect(self):
        self.call(NEGOTIATE, struct.pack("<HHH6x16s8xH", 36, 1, 1, os.urandom(16), 0x210))
        anonymous_ntlm = 0xA01
        for fields in (struct.pack("<II16x", 1, anonymous_ntlm), struct.pack("<I48xI", 3, anonymous_ntlm)):
            token = b"NTLMSSP\0" + fields
            self.call(SESSION_SETUP, struct.pack("<H10xHH8x", 25, HEADER.size + 24, len(token)) + token)

        share = r"\\127.0.0.1\share".encode("utf-16le")
        self.call(TREE_CONNECT, struct.pack("<H2xHH", 9, HEADER.size + 8, len(share)) + share)

    def call(self, command, body):
        ids = (next(self.messages), self.tree, self.session)
        message = HEADER.pack(b"\xfeSMB", HEADER.size, 1, 0, command, 1, *ids) + body
        self.stream.write(len(message).to_bytes(4) + message)
        self.stream.flush()

        status = PENDING
        while status == PENDING:
            reply = self.stream.read(int.from_bytes(self.stream.read(4)))
            if not reply:
                raise ConnectionResetError
            _, _, _, status, _, _, _, tree, self.session = HEADER.unpack_from(reply)

        if status not in (0, MORE_PROCESSING_REQUIRED):
            raise SmbError(hex(status))
        if command == TREE_CONNECT:
            self.tree = tree
        return reply[HEADER.size :]

    def read(self):
        return self.call(READ, struct.pack("<H2xI8x16s17x", 49, 4096, self.id))[16:]

    def write(self, data):
        self.call(WRITE, struct.pack("<HHI8x16s16x", 49, HEADER.size + 48, len(data), self.id) + data)

    def flush(self):
        self.call(FLUSH, struct.pack("<H6x16s", 24, self.id))

    def close(self):
        self.call(CLOSE, struct.pack("<H6x16s", 24, self.id))

    def lock(self, start, length, flags=EXCLUSIVE_AT_ONCE):
        self.call(LOCK, struct.pack("<HH4x16sQQI4x", 48, 1, self.id, start, length, flags))
