"""A site is lost while PostgreSQL and git work there, after faults of the link, the mirror and both leaders.

A round's seed fixes its faults, not the programs' timing. DFS_SITE_LOSS_SEED is the first seed (1).
"""

import contextlib
import json
import os
import random
import shutil
import signal
import time
from collections import defaultdict
from pathlib import Path

import pytest

from harness import manifest
from harness.basics import MIB, run, size, wait_for
from harness.calls import write_synced
from harness.sites import Sites

FIRST_SEED = int(os.environ.get("DFS_SITE_LOSS_SEED", "1"))
ROUNDS = size(20, 1)
# The longest outlasts a session.
FAULT_SECONDS = size([0.5, 1, 2, 3, 5, 8, 25], [0.5, 1, 2])
# Several rounds share the processors.
PASS_PATIENCE = 400

POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path("/usr/lib/postgresql/15/bin"))
AS_POSTGRES = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]
# An abstract socket, so each site has its own.
CONNECTION = {"PGHOST": "@postgres", "PGUSER": "postgres", "PGDATABASE": "postgres"}
SERVER_SETTINGS = [
    "--listen_addresses=",
    "--port=5432",
    "--unix_socket_directories=@postgres",
    # This kind ends with the server's IPC namespace.
    "--dynamic_shared_memory_type=sysv",
    # Tables change between the passes too, and WAL segments are recycled.
    "--shared_buffers=1MB",
    "--checkpoint_timeout=30s",
    "--min_wal_size=2MB",
    "--max_wal_size=4MB",
]
SUMS = """select (select sum(abalance) from pgbench_accounts), (select sum(tbalance) from pgbench_tellers),
    (select sum(bbalance) from pgbench_branches), (select sum(delta) from pgbench_history)"""

# It also changes what neither program would: hard links, xattrs, owners, and the name of a directory.
GIT_WORK = """
cd "$0"
mkdir dir-0
for ((step = 1; ; step++)); do
    mv "dir-$((step - 1))" "dir-$step"
    file=dir-$step/file-$((step % 7))
    head -c 3000 /dev/urandom >>"$file"
    chown "$step:$((step + 1))" "$file"
    chmod "7$((step % 8))0" "$file"
    setfattr -n user.step -v "$step" "$file" "dir-$step"
    ln -f "$file" "link-$((step % 3))"
    ln -sfn "$file" newest
    rm -f "dir-$step/file-$(((step + 2) % 7))"

    git add --all
    git commit --quiet --message "$step"
    ((step % 8)) || git gc --quiet
    sleep 2
done
"""

pytestmark = pytest.mark.needs("git", "setfattr", "setpriv", POSTGRES / "postgres", POSTGRES / "pgbench")


def note(text):
    print(time.strftime("%T"), text)


# ---- the programs ----


def call_postgres(site, program, *arguments, **more):
    return site.run(program, *arguments, programs=POSTGRES, env=CONNECTION, **more)


def query(site, sql):
    return [int(value) for value in call_postgres(site, "psql", "-XAtc", sql).stdout.split("|")]


def start_postgres(site, directory):
    # As on another machine, the pid and the shared memory in a mirrored postmaster.pid mean nothing.
    machine = ["unshare", "--ipc", "--pid", "--fork"]
    site.spawn("postgres", [*machine, *AS_POSTGRES, POSTGRES / "postgres", "-D", directory, *SERVER_SETTINGS])
    site.wait_for("PostgreSQL is up", lambda: not call_postgres(site, "pg_isready", check=False).returncode)


def stop_postgres(site):
    os.killpg(site.processes["postgres"].pid, signal.SIGINT)
    assert site.processes.pop("postgres").wait(PASS_PATIENCE) == 0, site.log("postgres")


def create_database(site, directory):
    """On the local disk first, and without the template databases: both save CPU time."""
    local = site.home / "postgres"
    local.mkdir()
    shutil.chown(local, "postgres", "postgres")
    options = ["--data-checksums", "--auth=trust", "--no-sync", "--no-locale", "--wal-segsize=1"]
    run(*AS_POSTGRES, POSTGRES / "initdb", *options, local, cwd=local)

    start_postgres(site, local)
    call_postgres(site, "pgbench", "--initialize", "--quiet")
    for name in ("template0", "template1"):
        call_postgres(site, "psql", "-Xc", f"alter database {name} is_template false")
        call_postgres(site, "psql", "-Xc", f"drop database {name}")
    stop_postgres(site)
    run("cp", "--archive", local, directory)


def start_work(site, top):
    run("git", "init", "--template=", top / "git")
    # Otherwise git does not promise that its repository survives a crash.
    run("git", "-C", top / "git", "config", "core.fsync", "all")
    run("git", "-C", top / "git", "commit", "--allow-empty", "--message", "0")

    create_database(site, top / "postgres")
    start_postgres(site, top / "postgres")
    load = ["--no-vacuum", "--client=2", "--rate=5", "--time=3600"]
    variables = [f"{name}={value}" for name, value in CONNECTION.items()]
    site.spawn("pgbench", ["env", "--ignore-environment", *variables, POSTGRES / "pgbench", *load])
    site.spawn("git", ["bash", "-euc", GIT_WORK, top / "git"])


def progress(site, top):
    return {
        "transactions": query(site, "select count(*) from pgbench_history")[0],
        "commits": int(run("git", "-C", top / "git", "log", "-1", "--format=%s").stdout),
    }


# ---- the mirror ----


def start_mirror(sites):
    sites.target.spawn("mirror", sites.mirror_command("/work", "/copy", "--every", "2s"))


def passes(sites):
    lines = [json.loads(line) for line in sites.target.log("mirror").splitlines() if line.startswith("{")]
    return [line for line in lines if "snapshot" in line]


def source_snapshots(sites):
    return {row["name"] for row in sites.source.json("snapshot", "ls", "/work")}


def wait_for_new_pass(sites):
    """Waits until the target has all that the source has now."""
    older = source_snapshots(sites) | {done["snapshot"] for done in passes(sites)}

    def has_ended():
        return any(done["snapshot"] not in older for done in passes(sites))

    sites.target.wait_for("a new pass has ended", has_ended, PASS_PATIENCE)


def wait_for_traffic(sites, chance):
    goal = sites.link.carried() + chance.randrange(60_000, 200_000)
    sites.target.wait_for("the mirror is copying", lambda: sites.link.carried() >= goal, PASS_PATIENCE, 0.2)


# ---- the faults ----


@contextlib.contextmanager
def cut_link(sites, *, reset):
    sites.link.cut(reset=reset)
    yield
    wait_for("the cut stops a packet", sites.link.stopped_packets)
    sites.link.mend()


def kill(site, name):
    assert site.processes[name].poll() is None, f"{name} has exited: {site.log(name)[-1000:]}"
    site.kill(name)


@contextlib.contextmanager
def kill_mirror(sites):
    kill(sites.target, "mirror")
    yield
    start_mirror(sites)


@contextlib.contextmanager
def kill_leader(site):
    leader = site.leader()
    kill(site, leader)
    yield
    site.start(leader)


# Faults that overlap begin in this order and end in reverse, so a cut ends with a mirror that it can hit.
FAULTS = {
    "silent cut": lambda sites: cut_link(sites, reset=False),
    "reset": lambda sites: cut_link(sites, reset=True),
    "source leader": lambda sites: kill_leader(sites.source),
    "target leader": lambda sites: kill_leader(sites.target),
    "mirror": kill_mirror,
}


def schedule(chance):
    """Groups of faults that overlap. Every fault occurs once, and the two cuts never together."""
    groups = [["silent cut"], ["reset"], [], [], []]
    for name in ("source leader", "target leader", "mirror"):
        chance.choice(groups).append(name)

    chance.shuffle(groups)
    return [group for group in groups if group]


def inflict_faults(sites, chance):
    for group in schedule(chance):
        wait_for_traffic(sites, chance)
        time.sleep(chance.uniform(0, 1))

        seconds = chance.choice(FAULT_SECONDS)
        note(f"after {len(passes(sites))} passes: {', '.join(group)} for {seconds} s")
        with contextlib.ExitStack() as faults:
            for name in group:
                faults.enter_context(FAULTS[name](sites))
            time.sleep(seconds)


def cut_in_mid_pass(sites, work, chance):
    """Leaves half a pass in the target's tree. The mirror may receive 96 MiB before it applies any."""
    bulk = work.with_name("bulk")
    write_synced(bulk, chance.randbytes(144 * MIB))
    sites.link.cut(after_bytes=chance.randrange(120 * MIB, 135 * MIB))
    bulk.rename(work / "bulk")

    target = sites.target
    target.wait_for("the link is cut", sites.link.stopped_packets, PASS_PATIENCE)
    target.wait_for("the pass has changed the target", lambda: target.succeeds("stat", "/copy/bulk"))


# ---- the comparison ----


def describe(top):
    """A manifest without what belongs to one cluster. A file's names stand for its inode number."""
    # Each lookup through .snapshots would ask the leader.
    with contextlib.chdir(top):
        tree = manifest.describe(".", policy=False)

    names = defaultdict(list)
    for path, entry in tree.items():
        names[entry["ino"]].append(path)

    for entry in tree.values():
        entry["names"] = names[entry["ino"]]
        for key in ("ino", "atime", "ctime", "blocks"):
            del entry[key]
    return tree


def describe_snapshots(sites):
    snapshots = sites.source.mount("witness") / "work/.snapshots"
    manifests = {}
    for name in source_snapshots(sites):
        try:
            manifests[name] = describe(snapshots / name)
        except OSError:
            # The mirror's last request may have been to delete it.
            if name in source_snapshots(sites):
                raise
    return manifests


def check_programs(site, top, mirrored):
    run("git", "-C", top / "git", "fsck", "--full", "--strict")
    start_postgres(site, top / "postgres")
    sums = query(site, SUMS)
    assert len(set(sums)) == 1, sums

    found = progress(site, top)
    note(f"the target has {found}; the source had {mirrored} after the faults")
    assert all(found[key] >= mirrored[key] for key in found)

    call_postgres(site, "pg_amcheck", "--install-missing", "--heapallindexed", "--table=pgbench_*")
    call_postgres(site, "pgbench", "--no-vacuum", "--transactions=5")
    stop_postgres(site)


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + ROUNDS))
def test_the_promoted_target_equals_a_snapshot_of_the_lost_source(sandbox, seed):
    chance = random.Random(seed)
    faults_hit_first_pass = seed % 4 == 2
    is_lost_in_mid_pass = seed % 2 == 1
    mirror_dies_too = seed % 3 == 0

    sites = Sites(sandbox).up()
    source = sites.source
    target = sites.target
    work = source.mount() / "work"
    start_work(source, work)
    start_mirror(sites)
    if not faults_hit_first_pass:
        wait_for_new_pass(sites)

    inflict_faults(sites, chance)
    earlier = progress(source, work)

    def further_progress():
        now = progress(source, work)
        return all(now[key] > earlier[key] for key in now) and now

    mirrored = source.wait_for("both programs work on", further_progress, interval=1)
    wait_for_new_pass(sites)

    time.sleep(chance.uniform(0, 4))
    if is_lost_in_mid_pass:
        cut_in_mid_pass(sites, work, chance)
    else:
        sites.link.cut()
    if mirror_dies_too:
        kill(target, "mirror")
    note("the link is cut for good")

    # For the target, the source has been gone since the cut.
    kill(source, "pgbench")
    kill(source, "git")
    manifests = describe_snapshots(sites)
    source.destroy()
    status = target.json("mirror", "status", "/copy")["targets"][0]
    note(f"lost after {len(passes(sites))} passes; in mid-pass: {status['pass_in_progress']}")
    assert status["pass_in_progress"] or not is_lost_in_mid_pass

    promoted = target.json("mirror", "promote", "/copy")["snapshot"]
    note(f"promoted {promoted}")
    if not mirror_dies_too:
        target.processes.pop("mirror").wait(PASS_PATIENCE)
    assert all(done["complete"] for done in passes(sites)), "no file of the source was unreadable"
    assert promoted in manifests.keys() - {done["snapshot"] for done in passes(sites)[:-1]}

    copy = target.mount() / "copy"
    manifest.compare(manifests[promoted], describe(copy))
    check_programs(target, copy, mirrored)
    target.fsck(30)
