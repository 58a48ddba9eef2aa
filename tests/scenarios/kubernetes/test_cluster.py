"""The chart on a real Kubernetes. The tests share one release, and each leaves it working."""

import base64
import contextlib
import json
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.basics import MIB, fetch, has_ended, run, wait_for

from .node import Node, get, kubectl
from .release import CHART, Release, sh, start_pod, try_sh

VALUES = [
    "cluster.enabled=true",
    "cluster.encrypt=true",
    "cluster.antiAffinity=preferred",
    "toolbox.enabled=true",
]
# As long as the node's DNS caches.
VALUES += ["cluster.upgrade.pauseSeconds=5"]
MASTERS = ["dfs-master-1", "dfs-master-2", "dfs-master-3"]
PROCESSES = {
    "plugin": "^dfs-csi --role=node",
    "holder": "^[^ ]*dfs-mount --hold",
    "mounter": "^dfs-csi mounter",
    "mount": "^[^ ]*dfs-mount .*--adopt",
}
RECOVERY_SECONDS = 30
FILL = """
    for n in {1..20}; do dd if=/dev/urandom of=/data/file-$n bs=100k count=1 conv=fsync status=none; done
    sha256sum /data/file-* >/data/sums; sync /data/sums /data"""
FORBIDDEN_CHANGES = ["cluster.masters.count=5", "cluster.domain=other", "driver.name=other", "driver.directory=/other"]
VERIFY = "sha256sum -c /data/sums"
# The first error ends it. It notes the time of each line outside the volume.
WRITER = """
    exec 3>/data/log
    for ((n = 1; ; n++)); do
        echo $n >&3
        ((n % 5)) || sync /data/log
        echo $EPOCHREALTIME >>/tmp/times
        [[ ! -e /tmp/stop ]] || break
        sleep 0.1
    done
    sync /data/log"""


@contextlib.contextmanager
def timed(what, limit=float("inf")):
    began = time.monotonic()
    yield
    seconds = time.monotonic() - began
    print(f"{what}: {seconds:.1f} s")
    assert seconds < limit


@pytest.fixture(scope="module")
def installed(module_sandbox):
    with timed("start of Kubernetes"):
        node = Node(module_sandbox)
    node.add_disks(16)
    with timed("helm install"):
        return Release(node, "dfs", *VALUES).install()


@pytest.fixture
def release(installed):
    yield installed
    end_pods(installed)


def end_pods(release):
    kubectl("delete", "pods", "--all")
    wait_for("no volume is mounted", lambda: not release.node.pids("^[^ ]*dfs-mount "))


def pod_with_files(release, name, **request):
    release.provision(name, **request)
    sh(start_pod(name, name), FILL)
    return name


def uids(release, *components):
    return {pod["metadata"]["uid"] for pod in release.pods(*components)}


def kill(release, name):
    pids = wait_for(f"the {name} runs", lambda: release.node.pids(PROCESSES[name]))
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    wait_for(f"the {name} has ended", lambda: all(map(has_ended, pids)))


def await_holder(release):
    wait_for("the plugin holds the mount", lambda: release.node.pids(PROCESSES["holder"]))


def await_health(release):
    wait_for("the cluster is healthy", lambda: release.dfs("health", check=False).startswith("healthy"))


def await_log(release, source, text):
    wait_for(f"{source} logs {text!r}", lambda: text in release.kubectl("logs", source, check=False), 300, 2)


@contextlib.contextmanager
def writer(release, name):
    """A pod writes through one descriptor. It must get no error, and a new mount must find every line."""
    release.provision(name)
    start_pod(name, name)
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(sh, name, WRITER, timeout=1800)
        try:
            wait_for("it writes", lambda: try_sh(name, "cat /tmp/times").stdout)
            yield
        finally:
            sh(name, "touch /tmp/stop")
        writing.result()

    times = [float(line) for line in sh(name, "cat /tmp/times").split()]
    end_pods(release)
    sh(start_pod(name, name), f"seq {len(times)} | cmp - /data/log")
    pause = max(later - earlier for earlier, later in zip(times, times[1:], strict=False))
    print(f"{len(times)} writes, 0 errors, longest pause {pause:.1f} s")


def test_the_cluster_is_secure_and_has_metrics(release):
    status = json.loads(release.dfs("status", "--json"))
    assert (status["authentication"], len(status["masters"]), len(status["nodes"])) == ("required", 3, 3)
    assert "admin" in release.kubectl("exec", "ds/dfs-node", "--", "sh", "-c", "! dfs access ls 2>&1")

    for name in ("master", "chunkd", "gateway"):
        address = release.pods(name)[0]["status"]["podIP"]
        assert f"dfs_{name}_" in fetch(f"http://{address}:9700/metrics")[1]

    authority = release.kubectl("get", "secret", "dfs-gateway-tls", "-o", r"jsonpath={.data.ca\.crt}")
    service = ["--resolve", f"dfs-gateway.dfs.svc:7301:{address}", "https://dfs-gateway.dfs.svc:7301"]
    trusted = base64.b64decode(authority).decode()
    assert "AccessDenied" in run("curl", "-sS", "--cacert", "/dev/stdin", *service, input=trusted).stdout


def test_two_pods_share_a_volume_and_see_no_other(release):
    first = pod_with_files(release, "shared")
    sh(start_pod("second", "shared"), f"{VERIFY}; echo answer >/data/answer")
    assert sh(first, "cat /data/answer") == "answer"

    release.provision("other")
    assert sh(start_pod("other", "other"), "ls -A /data; find /data/.. -xdev -name answer") == ""
    assert sh("other", "grep -c fuse.dfs /proc/mounts") == "1"
    assert "cannot set the readahead" not in release.kubectl("logs", "ds/dfs-mounter")


def test_a_volume_is_limited_until_it_is_expanded(release):
    volume = release.provision("small", 8 * MIB)
    pod = start_pod("small", "small")
    write = "dd if=/dev/urandom of=/data/file bs=1M count=16 conv=fsync"
    assert "quota exceeded" in try_sh(pod, write).stderr
    assert int(sh(pod, "stat -c %s /data/file")) <= 8 * MIB

    release.controller().call("ControllerExpandVolume", volume=volume, range={"required": 64 * MIB})
    wait_for("df shows the new size", lambda: sh(pod, "df -Pm /data | awk 'END {print $2}'") == "64")
    sh(pod, write)


def test_a_snapshot_is_restored_into_a_new_volume(release):
    volume = release.provision("original")
    sh(start_pod("original", "original"), FILL)
    snapshot = release.controller().call("CreateSnapshot", volume=volume, name="before")["snapshot"]
    sh("original", "rm /data/file-1; echo later | tee /data/file-2 /data/later")

    release.provision("restored", source={"snapshot": {"id": snapshot["id"]}})
    sh(start_pod("restored", "restored"), f"{VERIFY}; test ! -e /data/later")


def test_fs_group_is_applied_once(release):
    root = pod_with_files(release, "group")
    user = {"runAsUser": 1000, "runAsGroup": 1000, "fsGroup": 2000}
    sh(start_pod("first", "group", **user), "echo more | tee /data/file-1 /data/new")
    assert sh(root, "stat -c %g /data/file-1 /data/new").split() == ["2000", "2000"]

    sh(root, "chgrp 7 /data/new")
    assert sh(start_pod("again", "group", **user), "stat -c %g /data/new") == "7"


def test_a_writer_notices_neither_kills_of_the_plugin_nor_an_upgrade(release):
    everything = ("master", "chunkd", "gateway", "controller", "node", "mounter")
    with writer(release, "upgraded"):
        with timed("10 kills of the plugin"):
            for _ in range(10):
                await_holder(release)
                kill(release, "plugin")

        old = uids(release, *everything)
        with timed("helm upgrade"):
            release.upgrade("image.tag=new", "--wait")
        wait_for("all pods are replaced", lambda: not old & uids(release, *everything))


@pytest.mark.parametrize("name", ["mount", "mounter"])
def test_a_pod_reads_its_files_after_a_kill(release, name):
    pod = pod_with_files(release, f"killed-{name}")
    await_holder(release)
    mounts = release.node.pids(PROCESSES["mount"])

    with timed(f"kill -9 of the {name}, until all files are read", RECOVERY_SECONDS):
        kill(release, name)
        wait_for("the mount has ended", lambda: all(map(has_ended, mounts)))
        # The page cache must not answer.
        read = "for file in /data/*; do dd if=$file iflag=direct bs=1M | cmp - $file || exit; done"
        wait_for("the pod reads", lambda: try_sh(pod, f"{read}; {VERIFY}").returncode == 0)

    sh(pod, FILL)


def test_a_writer_does_not_notice_the_deletion_of_the_mounter(release):
    with writer(release, "deleted"), timed("deletion of the mounter's pod"):
        release.kubectl("delete", "pod", release.pods("mounter")[0]["metadata"]["name"])
        release.kubectl("rollout", "status", "ds/dfs-mounter")


def test_an_upgrade_waits_while_ok_to_stop_refuses(release):
    volume = release.provision("single", parameters={"replicas": "1", "trash": "off"})
    sh(start_pod("single", "single"), FILL)
    old = uids(release, "chunkd")

    with ThreadPoolExecutor(1) as pool:
        upgrade = pool.submit(release.upgrade, "cluster.chunkds.settings.scrub_bandwidth=4MiB")
        await_log(release, "job/dfs-roll", "would be unreadable")
        waiting = uids(release, "chunkd")
        with pytest.raises(TimeoutError):
            upgrade.result(timeout=15)
        assert uids(release, "chunkd") == waiting and waiting & old

        release.dfs("set", "--replicas", "3", "-r", f"/kubernetes/volumes/{volume}/data")
        upgrade.result()

    assert not old & uids(release, "chunkd")
    sh("single", VERIFY)


def test_a_bad_setting_reaches_one_master_and_is_rolled_back(release):
    old = uids(release, "master")
    assert (
        release.upgrade("cluster.masters.settings.no_such_key=1", timeout="5s", check=False).returncode == 1
    )
    await_log(release, "dfs-master-3", "no_such_key")

    release.helm("rollback")
    assert len(old & uids(release, "master")) == 2
    await_health(release)


def test_an_upgrade_refuses_what_cannot_change(release):
    for value in FORBIDDEN_CHANGES:
        assert "cannot change" in release.upgrade(value, check=False).stderr


def test_the_driver_alone_serves_an_existing_cluster(release):
    values = ["existing.adminSecret=admin", "existing.nodeSecret=node", "driver.directory=/guest"]
    guest = Release(release.node, "guest", *values)
    release.dfs("mkdir", "-p", "/guest/credentials")
    for name, rule in {"admin": ["--admin"], "node": ["--path=/guest/credentials", "--read-only"]}.items():
        release.dfs("access", "create", f"guest-{name}", *rule, "--out", f"/tmp/{name}")
        text = release.kubectl("exec", "deploy/dfs-toolbox", "--", "cat", f"/tmp/{name}")
        guest.kubectl("create", "secret", "generic", name, "--from-file=credential=/dev/stdin", input=text)

    sh(pod_with_files(guest.install(), "guest"), VERIFY)
    end_pods(guest)
    guest.uninstall()


def test_single_servers_are_upgraded_and_the_gateway_gets_a_certificate(release, tmp_path):
    counts = ["cluster.masters.count=1", "cluster.chunkds.count=1", "cluster.replicas=1"]
    small = Release(release.node, "small", "cluster.enabled=true", *counts).install()
    key = tmp_path / "key"
    certificate = tmp_path / "certificate"
    run("openssl", "req", "-x509", "-nodes", "-subj", "/CN=gateway", "-keyout", key, "-out", certificate)
    small.kubectl("create", "secret", "tls", "tls", "--key", key, "--cert", certificate)

    old = uids(small, "master", "chunkd", "gateway")
    with writer(small, "single-servers"):
        small.upgrade("image.tag=new,cluster.gateway.tlsSecret=tls", "--wait")
        wait_for("all are replaced", lambda: not old & uids(small, "master", "chunkd", "gateway"))

    address = small.pods("gateway")[0]["status"]["podIP"]
    run(
        "curl",
        "-fsS",
        "--cacert",
        certificate,
        "--resolve",
        f"gateway:7300:{address}",
        "https://gateway:7300",
    )
    end_pods(small)
    small.uninstall()


def test_a_new_installation_finds_the_data_of_the_former(release):
    pod_with_files(release, "kept")
    end_pods(release)
    secrets = get("-n", "dfs", "secrets", "-l", "app.kubernetes.io/name=dfs")["items"]
    assert len(secrets) == 6

    release.uninstall()
    for value in FORBIDDEN_CHANGES:
        values = ",".join([*release.values, value])
        assert "cannot change" in release.helm("install", CHART, "--set", values, check=False).stderr

    with timed("second helm install"):
        release.install()
    assert get("-n", "dfs", "secrets", "-l", "app.kubernetes.io/name=dfs")["items"] == secrets
    sh(start_pod("kept", "kept"), VERIFY)


def test_lost_keys_are_not_replaced(release):
    copy = release.kubectl("get", "secret", "dfs-keys", "-o", "yaml")
    release.kubectl("delete", "secret", "dfs-keys")
    release.upgrade("cluster.enabled=true", "--no-hooks")
    job = "--selector=app.kubernetes.io/component=set-up"
    await_log(release, job, "restore it from your copy")

    release.kubectl("create", "-f", "-", input=copy)
    release.kubectl("wait", "--for=condition=Complete", "job", job, "--timeout=120s")


def lose_volumes(release, *pods):
    release.kubectl("delete", "pvc", "--wait=false", *(f"data-{pod}" for pod in pods))
    release.kubectl("delete", "pod", *pods)


def test_the_first_master_rejoins_with_a_new_volume(release):
    lose_volumes(release, "dfs-master-1")
    wait_for("it votes", lambda: release.dfs("node", "ok-to-stop", "master-2", check=False))


def test_masters_without_volumes_found_nothing_and_are_restored(release):
    pod_with_files(release, "backed-up")
    end_pods(release)
    release.dfs("backup", "now")

    lose_volumes(release, *MASTERS)
    for pod in MASTERS:
        await_log(release, pod, "waits for the leader of its cluster")

    release.upgrade("cluster.masters.stopped=true")
    release.kubectl("delete", "pod", *MASTERS)
    release.kubectl("wait", "--for=create", "pod/dfs-master-1")
    release.kubectl("wait", "--for=jsonpath={.status.phase}=Running", "pod/dfs-master-1", "--timeout=120s")
    release.kubectl("exec", "dfs-master-1", "--", "dfs-master", "restore")

    release.upgrade("cluster.masters.stopped=false", "--no-hooks")
    release.kubectl("delete", "pod", *MASTERS)
    for pod in MASTERS[1:]:
        address = f"{pod}.dfs-master.dfs.svc.cluster.local:7100"
        wait_for(
            f"{pod} is added", lambda at=address: release.dfs("master", "add", at, "--json", check=False)
        )

    await_health(release)
    sh(start_pod("backed-up", "backed-up"), VERIFY)
