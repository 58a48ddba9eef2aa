"""What the actors of test_mappings.py do."""

import fcntl
import mmap
import os

PAGE = 4096
PAGES = 256
mapped = {}


def map_file(name):
    fd = os.open(name, os.O_RDWR)
    mapped[name] = fd, mmap.mmap(fd, 0)


def fill_pages(name, pages, byte):
    for page in pages:
        mapped[name][1][page * PAGE : (page + 1) * PAGE] = byte * PAGE


def sync_mapping(name):
    mapped[name][1].flush()


def lock_and_load(name, page):
    fd, mapping = mapped[name]
    fcntl.flock(fd, fcntl.LOCK_SH)
    return mapping[page * PAGE : page * PAGE + 1]
