"""Describes a directory tree as JSON values, and compares two descriptions."""

import errno
import fcntl
import hashlib
import os
import stat
import struct

FS_IOC_GETFLAGS = 0x80086601
FS_IOC_SETFLAGS = 0x40086602
# listxattr(2) does not list these.
POLICY_XATTRS = ("user.dfs.replication", "user.dfs.chunk_size")


def digest(data):
    return hashlib.sha256(data).hexdigest()


def xattrs(path, policy):
    found = {}
    for name in [*os.listxattr(path, follow_symlinks=False), *(POLICY_XATTRS if policy else ())]:
        try:
            value = os.getxattr(path, name, follow_symlinks=False)
        except OSError as error:
            if error.errno != errno.ENODATA or name not in POLICY_XATTRS:
                raise
        else:
            found[name] = value.hex() if len(value) <= 64 else f"sha256:{digest(value)}"
    return found


def extents(fd):
    """[offset, length, digest] of each range between holes."""
    found = []
    end = 0
    while True:
        try:
            start = os.lseek(fd, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return found
            raise
        end = os.lseek(fd, start, os.SEEK_HOLE)
        found.append([start, end - start, digest(os.pread(fd, end - start, start))])


def attributes(path, policy=True):
    """Everything about one name that can be read without a chunk daemon."""
    info = os.lstat(path)
    entry = {
        key: getattr(info, f"st_{key}") for key in ("ino", "nlink", "uid", "gid", "size", "blocks", "rdev")
    }
    entry |= {key: getattr(info, f"st_{key}_ns") for key in ("atime", "mtime", "ctime")}
    entry["mode"] = stat.filemode(info.st_mode)
    entry["xattrs"] = xattrs(path, policy=policy and entry["mode"][0] in "-d")
    if stat.S_ISLNK(info.st_mode):
        entry["target"] = os.readlink(path)
    return entry


def describe(top, relative=".", policy=True):
    """Maps each path below `top` to its entry. The mount must have noatime."""
    path = os.path.join(top, relative)
    entry = attributes(path, policy)
    tree = {relative: entry}
    if entry["mode"][0] == "-":
        with open(path, "rb") as file:
            entry["flags"] = struct.unpack_from("I", fcntl.ioctl(file, FS_IOC_GETFLAGS, bytes(8)))[0]
            entry["extents"] = extents(file.fileno())
    elif entry["mode"][0] == "d":
        for name in sorted(os.listdir(path)):
            tree |= describe(top, f"{relative}/{name}", policy)
    return tree


def compare(expected, found):
    """The same paths exist, and each field that `expected` has is equal."""
    differences = [f"{path!a} is missing" for path in expected.keys() - found.keys()]
    differences += [f"{path!a} is unexpected" for path in found.keys() - expected.keys()]
    for path in expected.keys() & found.keys():
        for key, value in expected[path].items():
            if found[path].get(key) != value:
                differences.append(f"{path!a}: {key} is {found[path].get(key)!a}, expected {value!a}")
    assert not differences, f"{len(differences)} differences:\n" + "\n".join(sorted(differences)[:20])
