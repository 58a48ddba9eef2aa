"""Rewrites a journal's segments (docs/FORMATS.md)."""

import re
import struct

# An `EarlierSession` as the last field of a `Change`. The group is its nonce.
SESSION = re.compile(rb"\x2a[\x0a-\x0e]\x08[\x01-\x7f]\x10([\x80-\xff]{6,9}[\x00-\x7f])")


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def forget_session(paths):
    """Gives the session another nonce. The masters then treat it as one that ended more than a day ago."""
    nonce = SESSION.search(b"".join(path.read_bytes() for path in paths))[1]
    other = bytes([nonce[0] ^ 1]) + nonce[1:]
    for path in paths:
        data = bytearray(path.read_bytes().replace(nonce, other))
        at = 8
        while at < len(data):
            (length,) = struct.unpack_from("<I", data, at)
            struct.pack_into("<I", data, at + 8, crc32c(data[at + 12 : at + 12 + length]))
            at += 12 + length
        path.write_bytes(data)


def cut_short(path, text):
    """Ends a segment within the last frame that has a text. The later frames go to the next segment."""
    data = path.read_bytes()
    ends = [8]
    while ends[-1] < len(data):
        ends.append(ends[-1] + 12 + struct.unpack_from("<I", data, ends[-1])[0])

    cut = data.rindex(text)
    later = next(end for end in ends if end > cut)
    path.write_bytes(data[:cut])
    path.with_name(str(int(path.name) + 1)).write_bytes(data[: ends[1]] + data[later:])
