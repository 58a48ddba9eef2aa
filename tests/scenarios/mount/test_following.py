"""What it costs to follow files that another mount keeps writing."""

import contextlib
import os
import statistics
import subprocess
import sys

import pytest

from harness.basics import run, wait_for
from harness.loopback import Cluster

NOBODY = 65534
LOGS = 100
ROUNDS = 6
BLOCK = 4096
OPERATIONS = ["lookup", "getattr", "getxattr", "open", "get_layout", "take_lease"]
SERIES = {
    "log_entries": "dfs_master_raft_applied_entries_total",
    "recalls": "dfs_master_lease_recalls_total",
} | {op: f'dfs_master_request_duration_seconds_count{{op="{op}"}}' for op in OPERATIONS}

# As a writer of HDF5 in SWMR mode, it adds a block and then counts it in the header.
INSTRUMENT = f"""
import itertools, os, sys, time
file = os.open(sys.argv[1], os.O_RDWR)
for number in itertools.count(1):
    os.pwrite(file, (b"%d" % number).ljust({BLOCK}), number * {BLOCK})
    os.pwrite(file, b"%8d" % number, 0)
    time.sleep(0.001)
"""

# A process of its own, because every command that the test starts would close its descriptors, and so flush them.
JOBS = """
import os, sys
mode, *paths = sys.argv[1:]
logs = [open(path, mode, buffering=0) for path in paths]
for order in sys.stdin:
    step, lines = map(int, order.split())
    for log in logs[::step]:
        log.write(b"%s\\n" % os.urandom(8).hex().encode() * lines)
    print(flush=True)
"""


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    cluster = Cluster(module_sandbox, chunkds=1, settings={"replicas": 1, "root_uid": NOBODY, "authentication": "optional"})
    daemon, squashed = cluster.home / "chunkd", cluster.home / "squashed"
    run(*cluster.command("master-1"), "credential", "chunkd", "--role", "chunkd", "--out", daemon)
    cluster.configure("chunkd-1", {"authentication": "optional", "credential": daemon})
    cluster.up().as_admin("access", "create", "squashed", "--root-squash", "--out", squashed)

    for name in "ab":
        cluster.mount(f"trusted-{name}", settings={"local_reads": False})
        cluster.mount(f"squashed-{name}", options=f"noatime,credential={squashed}")
    return cluster


@pytest.fixture(params=["trusted", "squashed"])
def identity(request):
    return request.param


@pytest.fixture
def a(cluster, identity, request):
    path = cluster.place(f"{identity}-a") / request.node.name
    path.mkdir()
    return path


@pytest.fixture
def b(cluster, identity, a):
    return cluster.place(f"{identity}-b") / a.name


@contextlib.contextmanager
def counted(cluster):
    def totals():
        samples = dict(line.rsplit(" ", 1) for line in cluster.get("master-1")[1].splitlines())
        return {name: int(float(samples.get(series, 0))) for name, series in SERIES.items()}

    counts = {}
    before = totals()
    yield counts
    counts.update({name: total - before[name] for name, total in totals().items()})


@contextlib.contextmanager
def jobs(directory, pattern="{}.log", mode="ab"):
    """Yields a function that adds lines to the logs, which stay open."""

    def write(step=1, lines=1):
        print(step, lines, file=process.stdin, flush=True)
        assert process.stdout.readline()

    paths = [directory / pattern.format(number) for number in range(LOGS)]
    for path in paths:
        path.parent.mkdir(exist_ok=True)
    with subprocess.Popen([sys.executable, "-c", JOBS, mode, *paths], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield write


def write_and_compare(cluster, write, command, a, b):
    """Adds a line to each log, and returns what the command then costs on the other mount."""
    write()
    with counted(cluster) as cost:
        seen = run("sh", "-c", command, cwd=b).stdout

    assert seen == run("sh", "-c", command, cwd=a).stdout
    return cost


def some_round_costs(is_cheap, one_round):
    """The first round may only teach the mount, and on a busy machine a time slice may end early."""
    costs = []
    while len(costs) < 5 * ROUNDS and (len(costs) < ROUNDS or not any(map(is_cheap, costs))):
        costs.append(one_round())
    assert any(map(is_cheap, costs)), "\n".join(map(str, costs))


@pytest.mark.parametrize(
    ("pattern", "command"),
    [("{}.log", "tail -n 1 *"), ("{}.log", "grep -c . *"), ("{}/log", "cat */log")],
    ids=["tail", "grep", "directories"],
)
def test_reading_many_logs_takes_few_log_entries(cluster, a, b, pattern, command):
    def is_cheap(cost):
        return 0 < cost["log_entries"] < LOGS / 4

    with jobs(a, pattern) as write:
        some_round_costs(is_cheap, lambda: write_and_compare(cluster, write, command, a, b))


def test_the_ends_of_long_logs_need_no_further_request(cluster, identity, a, b):
    def is_cheap(cost):
        # A squashed client gets no layouts on speculation.
        opens = range(LOGS // 2, 2 * LOGS) if identity == "squashed" else range(LOGS // 4)
        return cost["log_entries"] < LOGS / 4 and cost["open"] in opens and cost["get_layout"] < opens.stop

    with jobs(a) as write:
        # More slices than an open brings, and more bytes than `tail` reads.
        for _ in range(20):
            write(lines=100)
            run("sh", "-c", "tail -n 1 *", cwd=b)
        some_round_costs(is_cheap, lambda: write_and_compare(cluster, write, "tail -n 1 *", a, b))


def test_a_long_listing_does_not_ask_the_writer_for_each_file(cluster, a, b):
    def is_cheap(cost):
        return cost["lookup"] + cost["getattr"] + cost["getxattr"] < LOGS / 2 and cost["log_entries"] < LOGS / 4

    with jobs(a) as write:
        some_round_costs(is_cheap, lambda: write_and_compare(cluster, write, "ls -ln --time-style=+ | tail -n +2", a, b))


def test_one_write_takes_back_all_files_that_a_walk_has_taken(cluster, a, b):
    def one_round():
        write_and_compare(cluster, write, "stat -c %s *", a, b)
        with counted(cluster) as cost:
            write(step=10)
        return cost

    with jobs(a) as write:
        some_round_costs(lambda cost: cost["recalls"] > LOGS / 2, one_round)


def test_a_listing_recalls_no_file_that_may_be_a_database(cluster, identity, a, b):
    with jobs(a, mode="w+b") as write:
        costs = [write_and_compare(cluster, write, "stat -c %s *", a, b) for _ in range(ROUNDS)]

    # The leader does not believe a squashed writer's attributes, so it recalls each lease.
    if identity == "squashed":
        assert min(cost["recalls"] for cost in costs) >= LOGS, costs
    else:
        assert max(cost["recalls"] for cost in costs) < LOGS / 4, costs


def test_the_reads_of_one_refresh_share_a_commit(cluster, a, b):
    reads = 16

    def blocks():
        return int(os.pread(viewed.fileno(), 8, 0))

    def refresh():
        wanted = blocks() + reads
        wait_for("the writer adds blocks", lambda: (a / "data").stat().st_size > (wanted + 1) * BLOCK)

        with counted(cluster) as cost:
            newest = blocks()
            assert newest >= wanted
            for number in range(newest, newest - reads, -1):
                assert int(os.pread(viewed.fileno(), BLOCK, number * BLOCK)) == number
        return cost["log_entries"]

    (a / "data").write_bytes(b"%8d" % 0)
    with subprocess.Popen([sys.executable, "-c", INSTRUMENT, a / "data"]) as writer, open(b / "data", "rb") as viewed:
        try:
            log_entries = [refresh() for _ in range(15)]
        finally:
            writer.kill()

    assert statistics.median(log_entries) <= reads / 4, log_entries
