"""The programs that are counted, and the files that they work on."""

import os
import random
import stat
from dataclasses import dataclass

from harness.basics import run, size

DIRECTORIES = size(10, 2)
FILES_PER_DIRECTORY = size(100, 50)
FILES = DIRECTORIES * FILES_PER_DIRECTORY

# The calls of rsync 3.5, whichever version is installed.
REOPEN = f"""
import os
for number in range({FILES}):
    fd = os.open(".temporary", os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    os.write(fd, b"x" * 5000)
    os.close(fd)
    os.utime(".temporary", (1e9, 1e9))
    fd = os.open(".temporary", os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_NOCTTY)
    os.fchmod(fd, 0o644)
    os.close(fd)
    os.rename(".temporary", "received%d" % number)
"""


@dataclass(frozen=True)
class Work:
    """Shell commands. $SOURCE is a tree on the local disk, and $SOURCE.tar its archive."""

    steps: dict[str, str]
    # What another machine does first.
    elsewhere: str = "true"


OWN_FILES = Work(
    {
        "untar": 'tar -xf "$SOURCE.tar"',
        "redirect": f"for n in $(seq {FILES}); do echo draft >out$n; done",
        "append": "for file in out*; do echo $file >>$file; done",
        "save by rename": "sed -i s/draft/final/ out*",
        "rsync -a": 'rsync -a "$SOURCE/" synced',
        "reopen, fchmod": f"/usr/bin/python3 -I -S -c '{REOPEN}'",
        "cp -a": 'cp -a "$SOURCE" copied && cp -a "$SOURCE" scratch',
        "git add": "git init -q --template= -b main tree && git -c safe.directory='*' -C tree add .",
        "chmod -R": "chmod -R g+w,o-r copied",
        "symlinks": "mkdir links && cd links && ln -s ../out* .",
        "rm -r": "rm -r scratch received*[1-9]",
    }
)
# Each step has a tree of its own, so that none profits from the leases of another.
OTHERS_FILES = Work(
    {
        "rsync -a, unchanged": 'rsync -a "$SOURCE/" synced',
        "cp -al": "cp -al packages linked",
        "chmod -R": "chmod -R g+w,o-r shared",
        "overwrite": "for file in results/*/*; do echo new >$file; done",
        "rsync -a, changed": 'rsync -aI "$SOURCE/" updated',
        "rm -r": "rm -r scratch",
    },
    elsewhere='for tree in synced packages shared results updated scratch; do cp -a "$SOURCE" $tree; done',
)


def make_source(parent, owner):
    """The same files each time. They belong to whoever copies them, so that every copy can keep the owner."""
    source = parent / "tree"
    generator = random.Random(1)
    for directory in range(DIRECTORIES):
        (source / str(directory)).mkdir(parents=True)
        for number in range(FILES_PER_DIRECTORY):
            path = source / str(directory) / str(number)
            path.write_bytes(generator.randbytes(generator.choice([20, 300, 1500, 9000])))
            path.chmod(generator.choice([0o644, 0o644, 0o755]))
            os.utime(path, (1e9, 1e9))

    run("chown", "-R", f"{owner}:{owner}", source)
    run("tar", "-C", parent, "-cf", f"{source}.tar", source.name)
    return source


def describe(top):
    """The mode, owners, link count, ACLs and content of everything in a tree, by path."""
    described = {}
    for path in [top, *top.rglob("*")]:
        status = path.lstat()
        if stat.S_ISLNK(status.st_mode):
            details = os.readlink(path)
        else:
            details = {name: os.getxattr(path, name) for name in os.listxattr(path) if "posix_acl" in name}

        # The index of git has inode numbers and times.
        if stat.S_ISREG(status.st_mode) and path.name != "index":
            details |= {"links": status.st_nlink, "content": path.read_bytes()}
        described[str(path.relative_to(top))] = (stat.filemode(status.st_mode), status.st_uid, status.st_gid, details)
    return described
