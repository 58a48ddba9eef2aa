"""What a disk cache keeps, for how long, and for whom."""

import json
import os
import random
import signal

import pytest

from harness.basics import MIB, PROGRAMS, has_ended, refused, run, wait_for
from harness.calls import write_synced
from harness.disk_cache import CachedMount, served_bytes

from ..compatibility.json_shapes import Catalog, shape_of

NOBODY = 65534


def test_a_second_pass_after_a_remount_fetches_nothing(cluster, cache):
    assert cache.mount().read("data") >= cluster.written
    assert cache.mount().read("data") == 0
    assert cache.metric('read_bytes_total{result="hit"}') >= cluster.written
    assert cluster.written <= cache.space() <= cache.metric("used_bytes") <= 1.2 * cluster.written


def test_random_reads_are_cached_at_their_own_size(cluster, cache):
    data = (cluster.top / "data/0").read_bytes()

    def read(pages):
        before = served_bytes(cluster)
        with open(cache.mount(options="read_cache=0").top / "data/0", "rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
            for page in pages:
                assert os.pread(file.fileno(), 4096, page * 4096) == data[page * 4096 : (page + 1) * 4096]
        return served_bytes(cluster) - before

    pages = random.Random(1).sample(range(1280), 60)
    assert 0 < read(pages[:30]) < MIB
    assert read(reversed(pages[:30])) == 0
    cache.warm("data/0")
    assert read(pages) == 0


def test_changes_by_another_mount_show(cluster, cache):
    write_synced(cluster.top / "changing", b"old" * 9999)
    cache.mount().warm("changing")
    with open(cluster.top / "changing", "r+b") as file:
        file.write(b"new")
    assert (cache.top / "changing").read_bytes() == b"new" + b"old" * 9998


def test_warming_stores_what_memory_has_and_skips_the_rest(cluster, cache):
    tree = cache.mount().top / "own"
    (tree / "sub").mkdir(parents=True)
    data = os.urandom(MIB + 5)
    (tree / "sub/file").write_bytes(data)
    cluster.expect("own/sub/file", data)
    cache.read("own")
    (tree / "empty").touch()
    (tree / "link").symlink_to("../data")
    os.mkfifo(tree / "fifo")

    # More slices than one step takes, and not yet committed.
    with open(tree / "sparse", "wb") as file:
        for number in range(300):
            os.pwrite(file.fileno(), b"x", number << 32)
        result = cache.warm("own")
    amounts = dict.fromkeys(("bytes", "cached_bytes", "fetched_bytes"), len(data) + 300)
    assert result == {"files": 3, "cache_size": 64 * MIB} | amounts
    Catalog(json.loads(cluster.dfs("json-schema").stdout)).check("cache warm", shape_of([result]))

    assert cache.mount().read("own") == 0
    assert cache.warm("own")["fetched_bytes"] == 0


def test_warmed_small_files_do_not_fetch_their_neighbours(cluster, cache):
    cache.mount()
    names = [f"data/{number}" for number in (20, 21, 23, 24)]
    for name in names:
        cache.warm(name)
    assert sum(map(cache.read, names)) == 0


def test_it_stays_within_its_size_and_keeps_other_files(cluster, cache):
    cache.mount().warm("data")
    others = [cache.directory / "notes", cache.private / "000000000000.data"]
    for path in others:
        path.touch()
    assert cache.space() > 8 * MIB

    cache.mount(4 * MIB)
    assert MIB < cache.space() <= 4 * MIB
    for name in ("data/0", "data/1", "data"):
        cache.read(name)
        cluster.wait_for("the queue is empty", lambda: cache.metric("queued_bytes") == 0)
        assert MIB < cache.space() <= 4 * MIB

    cache.refuses_warming("does not fit in the disk cache", "data")
    assert cache.space() <= 4 * MIB
    assert all(path.exists() for path in others)
    # What fits displaces the rest.
    assert cache.warm("data/1")["cached_bytes"] == 3 * MIB - 7
    assert cache.mount(4 * MIB).warm("data/1")["fetched_bytes"] == 0


def test_warming_fits_files_that_were_cached_among_other_data(cluster, cache):
    wanted = cluster.write("wanted", [100, 100, 100, 2 * MIB])
    cluster.write("unwanted", [MIB] * 3)
    cache.mount(4 * MIB)
    for number in range(3):
        cache.warm(f"wanted/{number}")
        cache.warm(f"unwanted/{number}")

    assert cache.warm("wanted")["cached_bytes"] == wanted
    assert cache.read("wanted") == 0


def test_a_second_mount_gets_the_directory_after_the_first(cluster, cache):
    cache.mount().warm("data")
    second = CachedMount(cluster, cache.directory, "second").mount(waits=False)
    assert second.read("data/1") > 0
    second.refuses_warming("another process uses it")

    cache.unmount()
    second.wait_up()
    assert second.read("data/0") == 0
    second.unmount()


def test_a_user_gets_nothing_from_it_that_the_mount_refuses(module_sandbox, cluster, cache):
    (cluster.top / "mixed").mkdir()
    for name, mode in (("secret", 0o600), ("public", 0o644)):
        write_synced(cluster.top / "mixed" / name, f"{name} text".encode())
        (cluster.top / "mixed" / name).chmod(mode)
    cache.directory.mkdir()
    cache.directory.chmod(0o777)
    os.chown(cache.directory, NOBODY, NOBODY)

    dfs = module_sandbox.public_programs() / "dfs"
    refused(1, "secret: Permission denied", dfs, "cache", "warm", cache.mount().top / "mixed", user=NOBODY)
    assert cache.holds(b"public text")
    assert not cache.holds(b"secret text")

    cache.warm("mixed")
    refused(1, "Permission denied", "cat", cache.top / "mixed/secret", user=NOBODY)
    refused(2, "Permission denied", "ls", cache.private, user=NOBODY)
    assert {path.stat().st_mode & 0o777 for path in cache.private.iterdir()} == {0o600}

    # The owner of cache_dir may replace the subdirectory.
    cache.private.rename(cache.directory / "moved")
    run("mkdir", cache.private, user=NOBODY)
    cache.warm("data/2")
    assert not list(cache.private.iterdir())


def test_a_restricted_identity_caches_and_reads_only_its_own_bytes(cluster, cache):
    (cluster.top / "shared").mkdir()
    for name, mode in (("before", 0o600), ("own", 0o644), ("after", 0o600)):
        (cluster.top / "shared" / name).write_text(f"{name} text")
        (cluster.top / "shared" / name).chmod(mode)
    cluster.expect("shared/own", b"own text")
    credential = cluster.home / "user"
    cluster.as_admin("access", "create", "user", "--user", "1000:1000", "--out", credential)
    chunks = [cluster.slices(f"/shared/{name}")[0]["chunk"] for name in ("own", "before", "after")]
    assert chunks[0] in chunks[1:]

    assert cache.mount(options=f"credential={credential}").read("shared") > 0
    cache.mount()
    assert [cache.holds(text) for text in (b"before text", b"own text", b"after text")] == [
        False,
        True,
        False,
    ]

    cache.warm("shared")
    assert cache.mount(options=f"credential={credential}").read("shared") == 0
    with pytest.raises(PermissionError):
        (cache.top / "shared/after").read_bytes()


def test_bad_input_gets_one_line(cluster, cache):
    cache.top.mkdir()
    for options, cause in {
        "cache_dir": "needs a value",
        "cache_dir=": "needs a value",
        "cache_dir=relative": "not an absolute path",
        "cache_size=1GiB": "needs cache_dir",
        f"cache_dir={cache.directory},cache_size=0": "at least 4MiB",
        f"cache_dir={cache.directory},cache_size=much": "cache_size",
        f"cache_dir={cache.top}/a/b": "in the mount itself",
    }.items():
        refused(2, cause, PROGRAMS / "dfs-mount", "-o", options, cache.top, env=cluster.environment)

    cluster.refused(2, "not in a dfs mount", "cache", "warm", cluster.home)
    cache.mount(options="nocache_dir", waits=False).refuses_warming("has no disk cache")
    cache.refuses_warming("No such file", "missing")
    assert not cache.directory.exists()


def test_warming_a_killed_mount_names_the_cause(cluster):
    top = cluster.mount("killed")
    cluster.processes["killed"].kill()
    cluster.processes["killed"].wait()

    cluster.refused(1, "not connected", "cache", "warm", top)
    cluster.kill("killed")


# It comes last: changes would wait for the leases of the killed process.
def test_it_survives_a_takeover_and_a_kill(cluster, cache):
    pid_file = cluster.home / "pid"
    log = cluster.logs / "recovering.log"
    config = cluster.config("recovering")
    config.write_text(f'local_reads = false\ncache_dir = "{cache.directory}"\ncache_size = "32MiB"')
    cache.top.mkdir()
    options = ("-o", f"recover,config={config}", "--pid-file", pid_file, "--log-file", log)
    cluster.run("dfs-mount", *options, cache.top)
    assert cache.warm("data")["cache_size"] == 32 * MIB

    cluster.run("dfs-mount", "--takeover", cache.top)
    wait_for("the successor has the cache", lambda: log.read_text().count("cache is open") == 2)
    assert cache.read("data/0") == 0

    os.kill(int(pid_file.read_text()), signal.SIGKILL)
    wait_for("the mount has recovered", lambda: "recovered the mount" in log.read_text())
    wait_for("it has the cache", lambda: log.read_text().count("cache is open") == 3)
    assert cache.read("data") == 0

    pid = int(pid_file.read_text())
    cluster.run("dfs-mount", "--unmount", cache.top)
    wait_for("the mount ends", lambda: has_ended(pid))
