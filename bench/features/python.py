"""The Python package beside a mount, and beside s3fs on the gateway: an ordinary user's reads on an installed cluster.

Each run has new processes and a new mount, so their caches are empty. The gateway's cache is far smaller than the
stream, and s3fs reads no file twice between two streams. The chunk daemons have the data in memory.
"""

import contextlib
import json
import shlex
import shutil
import statistics
import sys
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path

from harness.basics import ROOT as CHECKOUT
from harness.basics import run
from harness.python_package import SYSTEM_PYTHON, open_to_all, stage
from harness.sandbox import Sandbox
from testrunner import scenarios, tools

from ..options import Options
from ..processes import ORDINARY, Failure
from ..shell import Shell
from ..suites.exports import s3_variables
from ..systems.dfs import Installed
from ..systems.site import Site
from . import python_workers
from .common import ratios
from .python_workers import FILE_SIZE, IN_BATCHES, ONE_BY_ONE, STREAM, WORKERS, Job, Result

BUCKET = "bench"
WORKS = (ONE_BY_ONE, IN_BATCHES, STREAM)
WAYS = ("package", "mount", "s3fs")
# s3fs is slower, so it reads only one of this many files.
S3FS_SAMPLE = 5

Results = dict[tuple[str, str], list[Result]]


def install_peers() -> Path:
    """fsspec and s3fs. The first call needs the network, which a sandbox lacks."""
    with contextlib.redirect_stdout(sys.stderr):
        directory = tools.system_python_packages(scenarios.S3FS_PACKAGES)
    if not (directory / "s3fs").exists():
        raise Failure(f"cannot install {' '.join(scenarios.S3FS_PACKAGES)}")
    return directory


def public_modules(directory: Path) -> Path:
    """All that the workers import. The user may be unable to read the checkout and the cache."""
    shutil.copytree(install_peers(), directory)
    shutil.copytree(CHECKOUT / "bench", directory / "bench")
    stage(directory)
    open_to_all(directory)
    return directory


class Reader:
    """A client machine with a mount, whose user also has a credential and an S3 key."""

    def __init__(self, cluster: Installed, files: int, stream_mebibytes: int) -> None:
        owner = f"{ORDINARY.id}:{ORDINARY.id}"
        cluster.dfs("mkdir", f"/{BUCKET}")
        cluster.dfs("chown", owner, f"/{BUCKET}")
        self.mount = cluster.mount("reader")

        home = cluster.site.folder("user")
        cluster.dfs("access", "create", "python", "--user", owner, "--out", home / "credential")
        run("chown", "-R", owner, home)

        s3 = s3_variables(cluster, ORDINARY)
        variables = {
            "HOME": str(home),
            "PYTHONPATH": str(public_modules(cluster.site.directory / "modules")),
            "DFS_CREDENTIAL": str(home / "credential"),
            "DFS_CLIENT__LOCAL_READS": cluster.environment["DFS_CLIENT__LOCAL_READS"],
            "AWS_ENDPOINT_URL": s3["RCLONE_CONFIG_S3_ENDPOINT"],
            "AWS_ACCESS_KEY_ID": s3["RCLONE_CONFIG_S3_ACCESS_KEY_ID"],
            "AWS_SECRET_ACCESS_KEY": s3["RCLONE_CONFIG_S3_SECRET_ACCESS_KEY"],
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        self.shell = Shell(ORDINARY, home, variables)

        on_mount = Job("write", None, str(self.mount.path / BUCKET), files, stream_mebibytes)
        self.jobs = {
            "mount": on_mount,
            "package": replace(on_mount, protocol="dfs", directory=f"/{BUCKET}"),
            "s3fs": replace(on_mount, protocol="s3", directory=BUCKET, step=S3FS_SAMPLE),
        }

    def run(self, job: Job) -> str:
        with self.mount.machine.entered():
            return self.shell(shlex.join([SYSTEM_PYTHON, "-B", "-m", python_workers.__name__, json.dumps(asdict(job))]))

    def read(self, work: str, way: str, seed: int) -> Result:
        # An unmount stores what is buffered, and gives up the mount's leases and its pages in the kernel.
        self.mount.stop()
        self.mount.start()

        start = WORKS.index(work) if way == "s3fs" else 0
        return Result(**json.loads(self.run(replace(self.jobs[way], work=work, seed=seed, start=start))))


def speed_lines(title: str, work: str, results: Results) -> Iterator[str]:
    rates = {way: [result.mebibytes / result.seconds for result in results[work, way]] for way in WAYS}
    costs = {way: [1024 * result.cpu_seconds / result.mebibytes for result in results[work, way]] for way in WAYS}

    for way in WAYS:
        yield f"{title}, {way}: {statistics.median(rates[way]):.0f} MiB/s, {statistics.median(costs[way]):.1f} CPU s/GiB"
    for other in WAYS[1:]:
        yield f"{title}, package / {other}: rate {ratios(rates['package'], rates[other])}, CPU time {ratios(costs['package'], costs[other])}"


def memory_line(way: str, results: Results) -> str:
    runs = results[ONE_BY_ONE, way] + results[IN_BATCHES, way]
    before = max(result.memory_before for result in runs)
    after = max(result.memory_after for result in runs)
    return f"idle worker, {way}: {before:.1f} MiB after one file, {after:.1f} MiB after all its files"


def measure(sandbox: Sandbox, options: Options) -> Iterator[str]:
    files = options.amount(6000, 2000, 40)
    stream_mebibytes = options.amount(2048, 512, 4)
    rounds = options.rounds or 3

    cluster = Installed(Site(sandbox, "dfs", is_spread=True))
    cluster.start()
    reader = Reader(cluster, files, stream_mebibytes)
    reader.run(reader.jobs["mount"])
    # The first read of a file sets its access time, which must count for nobody.
    reader.read(IN_BATCHES, "package", 0)

    results: Results = defaultdict(list)
    for number in range(rounds):
        print(f"bench: round {number + 1} of {rounds}", file=sys.stderr, flush=True)
        for work in WORKS:
            for place in range(len(WAYS)):
                way = WAYS[(number + place) % len(WAYS)]
                results[work, way].append(reader.read(work, way, number))

    yield f"# {files} shuffled files of {FILE_SIZE >> 10} KiB by {WORKERS} workers, of which s3fs reads 1 in {S3FS_SAMPLE}; {rounds} rounds"
    for work in (ONE_BY_ONE, IN_BATCHES):
        yield from speed_lines(f"files {work}", work, results)

    yield f"# a stream of {stream_mebibytes} MiB, in reads of 1 MiB"
    yield from speed_lines(STREAM, STREAM, results)

    yield "# the most private memory of a forked worker"
    for way in WAYS:
        yield memory_line(way, results)
