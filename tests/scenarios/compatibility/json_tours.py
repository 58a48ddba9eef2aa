"""Sequences of commands that together print every key of `dfs --json`. Each has a cluster of its own.

`dfs(line)` runs a command whose output is compared, and `cluster.dfs(...)` one that only prepares the next.
"""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness.basics import wait_for
from harness.calls import write_synced
from harness.garage import URL, Garage
from harness.local import LocalCluster
from harness.loopback import Cluster


def files(sandbox, dfs):
    cluster = dfs.use(Cluster(sandbox).up())
    dfs("mkdir -p /d/sub")
    dfs("put data.txt /d/f")
    dfs("append data.txt /d/f")
    dfs("get /d/f copy.txt")
    dfs("get /d/f -")
    dfs("cat /d/f")
    dfs("cp /d/f /d/copy")
    dfs("mv /d/copy /d/sub/moved")
    dfs("ln -s f /d/link")
    dfs("chmod 640 /d/f")
    dfs("chown 1:2 /d/f")
    dfs("cd /d")
    dfs("pwd")

    dfs("ls /d/f")
    dfs("stat /d")
    dfs("stat /d/link")
    dfs("stat --chunks /d/f")
    dfs("set --replicas 2 --min-replicas 1 --chunk-size 1MiB --versions 3 /d/f")
    dfs("stat /d/f")
    dfs("mkdir {}", os.fsdecode(b"/d/not-utf-8-\xff"))
    dfs("ls -l /d")
    dfs("tree /d")
    dfs("df", until=lambda space: space["forms"])

    dfs("du /d")
    dfs("quota set /d --bytes 1GiB --files 100")
    dfs("du /d /d/sub")
    dfs("quota ls")
    dfs("quota rm /d")
    dfs("bench / --size 1MiB --files 2")

    for line in ("ls", "stat", "du", "cat", "chmod 600", "chown 0", "set --replicas 1", "rm"):
        dfs(f"{line} /missing /d/f", status=1)
    for line in ("put", "append", "cp", "mv", "ln"):
        dfs(f"{line} missing /d", status=1)
    for line in ("get", "tree", "cd", "warm", "bench", "quota ls", "quota rm", "mkdir"):
        dfs(f"{line} /missing/below", status=1)
    dfs("rm -r /d")

    cluster.mount()
    dfs("sync mnt/mount")
    dfs("sync conf", status=1)
    dfs("completions bash")
    dfs("completions", status=2)


def history(sandbox, dfs):
    cluster = dfs.use(Cluster(sandbox).up())
    cluster.dfs("mkdir", "/d")
    cluster.dfs("set", "--versions", 3, "/d")
    cluster.dfs("append", "data.txt", "/d/f")
    dfs("snapshot create /d first")
    cluster.dfs("append", "data.txt", "/d/f")
    dfs("versions ls /d/f", until=lambda versions: any(not version["current"] for version in versions))
    dfs("versions cat /d/f")

    dfs("snapshot create /d second")
    dfs("snapshot lock /d first --until 1d")
    dfs("snapshot ls /d")
    dfs("snapshot diff /d first second")
    dfs("versions restore /d/f")
    dfs("versions restore /d/f 999", status=1)
    dfs("snapshot restore /d second")
    dfs("snapshot rm /d second")
    dfs("snapshot rm /d missing", status=1)

    cluster.dfs("rm", "/d/f")
    dfs("trash ls")
    dfs("trash restore /d/f")
    dfs("trash restore /missing", status=1)
    dfs("trash empty")
    dfs("snapshot schedule /d --daily 2")


def members(sandbox, dfs):
    cluster = dfs.use(Cluster(sandbox).up())
    dfs("status --ready 3")
    dfs("status --ready 4", status=1)
    dfs("health", until=bool)
    dfs("node ls")
    dfs("node drain chunkd-3 --wait")
    dfs("node undrain chunkd-3")
    dfs("node drain missing", status=1)

    cluster.stop("chunkd-3", "master-1")
    cluster.start("master-1")
    dfs("status", until=bool)
    dfs("health", status=1, until=bool)
    dfs("doctor", status=1)
    dfs("node remove 127.0.0.1:7203", until=bool)
    dfs("cluster upgrade", until=bool)

    cluster.masters.append("master-2")
    cluster.address["master-2"] = "127.0.0.1:7102"
    cluster.configure("master-2", {"peers": None, "join": True})
    cluster.start("master-2")
    cluster.wait_logged("master-2", "serving")
    dfs("master add 127.0.0.1:7102")
    dfs("master ls")
    dfs("master remove 2")
    dfs("master remove 1", status=1)

    Path("wrong.key").write_text("0" * 64)
    dfs("gc --cluster-key-file wrong.key", status=1)
    cluster.close()
    dfs("status", status=1)
    dfs("health", status=3)


def maintenance(sandbox, dfs):
    cluster = dfs.use(Cluster(sandbox, settings={"session_ttl_s": 5}).up())
    cluster.dfs("put", "data.txt", "/f")
    dfs("fsck", until=bool)
    dfs("gc --dry-run")
    dfs("logs")
    dfs("logs --set-level info")
    dfs("logs --node missing", status=1)

    cluster.run("dfs-master", "backup", "backup", "--config", cluster.config("master-1"))
    cluster.mount()
    status = dfs("status --clients", until=lambda status: status["forms"])
    dfs("client evict {}", next(row["session"] for row in status["sessions"] if row["client"] == "mount"))
    dfs("backup ls")
    dfs("backup release --all")
    dfs("backup release 999", status=1)

    def corrupt_replica(name):
        contents = Path("data.txt").read_bytes()
        for path in cluster.data(name).rglob("*"):
            if path.is_file() and (offset := path.read_bytes().find(contents)) >= 0:
                with path.open("r+b") as replica:
                    os.pwrite(replica.fileno(), b"damage", offset)

    wait_for("the chunk is sealed", lambda: cluster.json("stat", "--chunks", "/f")[0]["slices"][0]["sealed"])
    corrupt_replica("chunkd-1")
    dfs("fsck --deep --repair")
    for name in cluster.chunkds:
        corrupt_replica(name)
    dfs("fsck --deep", status=1, has_stable_message=False)


def tiers(sandbox, dfs):
    garage = Garage(sandbox)
    cluster = dfs.use(LocalCluster(sandbox).up("--no-mount"))
    dfs(f"tier add cold {URL} --backup-every 0", *garage.options)
    dfs("tier backup cold")
    dfs("tier adopt cold")
    dfs("tier ls")
    dfs("status")
    dfs("tier rm missing", status=1)

    cluster.dfs("put", "data.txt", "/f")
    dfs("set --erasure 2+1 --tier cold --after 7d /f")
    dfs("stat /f")
    dfs("warm --no-wait /f")
    dfs("tier rm cold")


def access(sandbox, dfs):
    # The unencrypted chunk stays listed after it is rewritten.
    cluster = dfs.use(LocalCluster(sandbox, {"keep_deleted_s": 3600}).up("--no-mount"))
    dfs("keys ls", until=bool)
    cluster.dfs("put", "data.txt", "/f")
    dfs("keys enable")
    dfs("keys rotate")

    dfs("access create ann --user 1000:1000,27 --expires 30d --out ann")
    dfs("access create ann --out second", status=1)
    dfs("access key ann")
    dfs("access key missing", status=1)
    dfs("status --credential ann", status=1)
    dfs("access renew")
    dfs("access rotate-ca")
    dfs("access revoke ann")
    dfs("access ls")

    token = dfs("cluster token --role client")["token"]
    dfs("cluster join {} --dir joined", token)
    dfs("cluster join {} --dir again", token, status=1)
    dfs("cluster init --advertise 127.0.0.1 --dir new --data new-data")
    dfs("cluster init --advertise 0.0.0.0 --dir other --data other-data", status=2)
    dfs("access retire-ca --force")


def monitoring(sandbox, dfs):
    cluster = dfs.use(LocalCluster(sandbox))
    os.environ["DFS_MASTER_SETTINGS"] = "audit.mass_change_files = 10\naudit.new_file_s = 0"
    os.environ.update(dfs("local up --home home mnt")["environment"])
    dfs("status --clients")
    dfs("doctor", until=bool)

    cluster.dfs("mkdir", "/d")
    for number in range(12):
        write_synced(cluster.top / f"d/{number}", b"contents")
    cluster.dfs("mv", "/d/0", "/d/moved")
    cluster.dfs("chmod", 600, "/d/moved")
    cluster.dfs("access", "create", "reader", "--read-only", "--out", "reader")
    dfs("rm /d/moved --credential reader", status=1)
    dfs("audit --path /d", until=lambda record: record["error"])
    dfs("audit verify")
    dfs("audit verify --anchor 1:00", status=1)

    cluster.dfs("set", "--trash", "off", "/d")
    cluster.dfs("rm", *(f"/d/{number}" for number in range(1, 12)))
    alerts = dfs("alerts", until=lambda alerts: any(alert["snapshot"] for alert in alerts))
    dfs("alerts clear {}", alerts[0]["id"])
    dfs("alerts clear 999", status=1)

    is_measured = threading.Event()

    def write_until_measured():
        while not is_measured.wait(0.05):
            write_synced(cluster.top / "busy", b"contents")

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write_until_measured)
        try:
            dfs("top --interval 1s", until=lambda top: all(top.values()))
        finally:
            is_measured.set()
        writer.result()

    dfs("local up --home home --replicas 2 mnt", status=2)
    dfs("local down --home home")
    dfs("local down --home missing", status=1)


TOURS = [files, history, members, maintenance, tiers, access, monitoring]
