"""What a full comparison costs, and that it finds every difference."""

import os
import re
from collections import Counter

from harness.basics import run, size

from .pair import MIB, noise, overwrite

DIRECTORIES = size(200, 40)
FILES = size(25, 10)


def shell(directory, script):
    run("bash", "-euc", script, cwd=directory)


def requests(site):
    """The requests that the leader has answered, by their kind."""
    _, text = site.get(site.leader())
    counts = re.findall(r'^dfs_master_request_duration_seconds_count\{op="(\w+)"\} (\d+)', text, re.MULTILINE)
    return Counter({op: int(count) for op, count in counts})


def resync(pair):
    """Returns the requests to the source and to the target."""
    sites = (pair.source, pair.target)
    before = [requests(site) for site in sites]
    pair.passes("--resync")
    return [requests(site) - old for site, old in zip(sites, before, strict=True)]


def identities(top):
    return {path: (path.stat().st_ino, path.stat().st_ctime_ns) for path in top.rglob("*") if path.is_file()}


def test_an_equal_tree_is_compared_without_a_change_or_a_lookup_at_the_source(pair):
    for number in range(DIRECTORIES):
        directory = pair.original / str(number) / "inner"
        directory.mkdir(parents=True)
        for name in range(FILES):
            (directory / str(name)).write_bytes(noise(name * 1000))
        os.setxattr(directory / "1", "user.tag", b"value")
    shell(pair.original, "setfacl -m u:1000:r */inner/2")
    pair.mirror()
    files = identities(pair.copy)

    source, target = resync(pair)
    assert source["open"] >= DIRECTORIES * (FILES - 1) and source["lookup"] < 10
    assert sum(target[op] for op in ("mkdir", "create", "unlink", "write", "setattr", "setxattr")) < 10
    assert target["lookup"] < 2 * DIRECTORIES * FILES
    assert identities(pair.copy) == files
    assert pair.verify()["ok"]


def test_differences_behind_equal_sizes_and_times_are_found(pair):
    top = pair.original
    names = ["data", "hole", "filled", "xattrs", "acl", "frozen", "split", "joined", "other", "to-directory"]
    for name in names:
        (top / name).write_bytes(noise(MIB))
    for number in range(100):
        os.setxattr(top / "xattrs", f"user.{number}", noise(1000))
    shell(
        top,
        """mkdir -p to-file/below gone/below same swapped; touch same/file swapped/old to-file/below/file
        ln split split-link; ln -s old symlink; setfacl -m u:1000:r acl; fallocate -p -o 4K -l 8K filled
        touch -h -d 2020-01-01 *; chattr +i frozen""",
    )
    pair.mirror()
    unchanged = identities(pair.copy / "same")

    shell(top, "chattr -i frozen")
    for name in ("data", "filled", "acl", "frozen"):
        overwrite(top / name, 4096, noise(8192))
    os.setxattr(top / "xattrs", "user.7", noise(1000))
    os.setxattr(top / "xattrs", "user.new", b"")
    os.removexattr(top / "xattrs", "user.8")
    shell(
        top,
        """fallocate -p -o 4K -l 8K hole; setfacl -x u:1000 acl; setfacl -m u:1001:r acl; ln -sfn new symlink
        rm split-link; cp split split-link; ln -f joined other; mv swapped/old swapped/new
        rm -r gone to-file to-directory; mkdir to-directory; touch to-file to-directory/file
        touch -h -d 2020-01-01 *; chattr +i frozen""",
    )

    assert pair.mirror("--resync")["received_bytes"] < 3 * MIB
    assert identities(pair.copy / "same") == unchanged
    assert pair.verify()["ok"]
