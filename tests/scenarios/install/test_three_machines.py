"""The install page's commands on three machines, and the replacement of each under a writer."""

import json
import time

from harness.basics import refused, wait_for

from .machines import Machine, Network

# Each file is synced, and then recorded outside dfs. Any error ends the writer.
WRITER = """
    count=0
    while [ ! -e /srv/stop ]; do
        name=file-$((++count))
        seq "$count" 9999 >/srv/next
        dd if=/srv/next of="/mnt/dfs/$name" conv=fsync status=none
        mv /srv/next "/srv/written/$name"
        sleep 0.1
    done
"""


def wait_for_servers(machine, count):
    """Returns the status once so many masters vote and so many chunk daemons are up."""

    def complete_status():
        status = json.loads(machine("dfs --json status"))
        voters = sum(master["voter"] for master in status["masters"])
        daemons = sum(node["state"] == "up" for node in status["nodes"])
        return voters == daemons == count and status

    return wait_for(f"{count} machines serve", complete_status)


def install(first, *others):
    first("dfs cluster init --role master,chunkd,client --start")
    token = first("dfs cluster token --role master,chunkd,client --uses 2").splitlines()[0]
    for machine in others:
        machine("dfs cluster join TOKEN --start", fill={"TOKEN": token})
    first("dfs status")
    return token


def replace(old, new):
    token = old("dfs -q cluster token --role master,chunkd,client")
    new("dfs cluster join TOKEN --start --data /srv/disk1 --data /srv/disk2", fill={"TOKEN": token})
    ids = {master["address"]: master["id"] for master in wait_for_servers(new, 4)["masters"]}

    new("dfs node drain --wait 3600 NODE", fill={"NODE": f"{old.name}:7200"})
    new("dfs master remove ID", fill={"ID": ids[f"{old.name}:7100"]})
    old("systemctl disable --now dfs-mount@mnt-dfs dfs-chunkd dfs-master")
    old("ip link set eth0 down")


def test_five_commands_make_a_cluster_that_outlives_all_its_machines(sandbox):
    network = Network(sandbox)
    originals = [Machine(network, number) for number in (1, 2, 3)]
    successors = [Machine(network, number) for number in (4, 5, 6)]
    client = Machine(network, 7)

    token = install(*originals)
    assert "already used" in client(f"! dfs cluster join {token} 2>&1")
    wait_for_servers(originals[0], 3)
    for machine in originals:
        machine("echo $HOSTNAME >>/mnt/dfs/hosts")
        assert "has the machine role" in machine("! dfs --config /etc/dfs/client.toml access ls 2>&1")

    client(f"dfs cluster join {originals[0]('dfs -q cluster token --role client')} --start")
    assert client("cat /mnt/dfs/hosts; rm /mnt/dfs/hosts").split() == [machine.name for machine in originals]
    written = client.home / "srv/written"
    written.mkdir()
    writer = client.spawn(WRITER)

    def wait_for_writes():
        wanted = len(list(written.iterdir())) + 5
        wait_for("more is written", lambda: writer.poll() or len(list(written.iterdir())) >= wanted)

    for old, new in zip(originals, successors, strict=True):
        wait_for_writes()
        replace(old, new)
    wait_for_writes()
    client("touch /srv/stop")
    assert writer.communicate(timeout=60)[1] == ""
    assert writer.returncode == 0

    # Its settings name only machines that are gone.
    client("systemctl disable --now dfs-mount@mnt-dfs; systemctl enable --now dfs-mount@mnt-dfs")
    client("diff -r /srv/written /mnt/dfs")
    last = successors[-1]
    wait_for("no damage is left", lambda: last("dfs fsck --deep", check=False) is not None)

    # The chunk daemon waits for both of its disks, and needs neither.
    mounts = [f"srv.mount srv-{disk}.mount srv-{disk}-chunkd.mount" for disk in ("disk1", "disk2")]
    assert last("grep -hE '^(Requires|Wants|After)' /etc/systemd/system/*/dfs-cluster.conf").splitlines() == [
        *(f"{key}={units}" for units in mounts for key in ("Wants", "After")),
        "RequiresMountsFor=/srv/disk1/master",
    ]


def test_names_with_only_ipv6_addresses_and_another_settings_directory(sandbox):
    network = Network(sandbox, "fd00::")
    server = Machine(network, 1)
    client = Machine(network, 2)

    server("dfs cluster init --role chunkd,master --replicas 1 --dir '/srv/my settings' --start")
    token = server("dfs -q --config '/srv/my settings/client.toml' cluster token --role client")
    client(f"dfs cluster join {token} --dir /srv/settings --start")
    client("echo data >/mnt/dfs/file; sync /mnt/dfs/file")
    assert server("dfs --config '/srv/my settings/client.toml' cat /file") == "data"


def test_a_master_becomes_a_client_later_and_root_still_administers(sandbox):
    machine = Machine(Network(sandbox), 1)
    machine("dfs cluster init --start")
    machine("dfs cluster join $(dfs -q cluster token --role client)")
    machine("grep client.credential /etc/dfs/client.toml")

    # Retiring the old authority needs the renewal of both credentials.
    machine("dfs access rotate-ca; dfs access retire-ca; dfs ls /")


def test_status_gives_a_master_time_to_listen(sandbox):
    began = time.monotonic()
    refused(1, "Connection refused", "dfs", "--masters", "127.0.0.1", "status")
    assert time.monotonic() - began >= 1
