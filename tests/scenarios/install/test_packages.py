"""The Debian packages and the tarball, with the commands of the install page."""

import re

import pytest

from harness.basics import ROOT, wait_for

from .shell import BASE, sh, shell_in

INSTALL = "apt-get install -y ./dfs-*.deb"
TREE = "/usr/lib/systemd"
SAME = "diff -r --no-dereference /tree /mnt/dfs/tree"


@pytest.fixture(scope="module")
def packages(work):
    """The directories 1 and 2 in it have the packages of two versions."""
    for version in (1, 2):
        sh(f"scripts/package --version {version}.0 --out {work}/packages/{version}", cwd=ROOT)
    return work / "packages"


@pytest.fixture
def run(packages, podman):
    """Runs commands as root in a Debian system that has just booted."""
    hosts = " ".join(f"--add-host {host}.example.net:127.0.0.1" for host in ("master-1", "chunkd-1"))
    sh(
        f"podman run -d --name debian --hostname localhost --network none {hosts} --device /dev/fuse "
        "--cap-add SYS_ADMIN,SYS_PTRACE --security-opt apparmor=unconfined --systemd always "
        f"-v {packages}:/packages:ro {BASE} /lib/systemd/systemd"
    )
    run = shell_in("debian", "--workdir", "/root")
    wait_for("systemd runs", lambda: run("systemctl is-active multi-user.target", check=False))

    # Containers mask the unit that gives the device its usual mode. This node is the container's own.
    run(f"chmod 666 /dev/fuse; cp -a {TREE} /tree; cp /packages/1/dfs-* .")
    return run


def upgrade_with_a_file_open(run, version):
    run(f"""
        exec 3>/mnt/dfs/open-{version}; flock 3; echo before >&3
        (cd /packages/{version} && {INSTALL}) 3>&-
        echo after >&3; sync /mnt/dfs/open-{version}
        if flock -n /mnt/dfs/open-{version} true; then exit 1; fi""")
    assert run(f"cat /mnt/dfs/open-{version}") == "before\nafter"
    programs = run("readlink /proc/[0-9]*/exe || true").splitlines()
    assert {program for program in programs if "dfs-mount" in program} == {"/usr/bin/dfs-mount"}, programs
    return programs


@pytest.mark.needs("lintian")
def test_lintian_finds_no_error(packages):
    sh(f"lintian --allow-root --fail-on error {packages}/1/*.deb")


def test_a_local_cluster_survives_an_upgrade_and_a_purge(run):
    run(INSTALL)
    run("id dfs; test -s /usr/share/man/man1/dfs-local-up.1.gz -a -s /usr/share/man/man8/mount.fuse.dfs.8.gz")
    complete = "COMP_WORDS=(dfs doc) COMP_CWORD=1; _dfs dfs doc dfs; echo $COMPREPLY"
    assert run(f". /usr/share/bash-completion/completions/dfs; {complete}") == "doctor"

    run("dfs local up")
    run(". .dfs/cluster.env && dfs doctor")
    run(f"cp -a /tree /mnt/dfs; {SAME}")
    user = shell_in("debian", "--user", "daemon", "--workdir", "/tmp", "--env", "HOME=/tmp")
    user("dfs local up --chunkds 1 --home 'my home'; echo mine >'my home/mnt/file'")
    upgrade_with_a_file_open(run, 2)
    assert user("cat 'my home/mnt/file'; dfs local down --home 'my home' >&2; ls 'my home/mnt'") == "mine"

    run("dfs local down")
    run("apt-get purge -y dfs-client dfs-server dfs-gateway; test ! -e /usr/bin/dfs")
    run(f"{INSTALL}; dfs local up; {SAME}; grep after /mnt/dfs/open-2; dfs local down")


def wait_ready(run, daemons):
    wait_for("the cluster is ready", lambda: run(f"dfs status --ready {daemons}", check=False) is not None)


def test_a_cluster_under_systemd_survives_an_upgrade_and_a_purge(run):
    run(INSTALL)
    run("dfs cluster init --advertise master-1.example.net")
    run("sed -i 's/^replicas = 3/replicas = 1/' /etc/dfs/master.toml")
    run("systemctl enable --now dfs-master")
    token = run("dfs cluster token --role chunkd")
    run(re.search("Start it: (.*)", run("dfs cluster join TOKEN", fill={"TOKEN": token}))[1])
    wait_ready(run, 1)
    run("dfs status; dfs doctor")
    run(re.search(r"```sh\n(.*?)```", (ROOT / "docs/operations/s3.md").read_text(), re.DOTALL)[1])
    ready = r"exec 3<>/dev/tcp/127.0.0.1/9730; printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3; grep '200 OK' <&3"
    wait_for("the gateway is ready", lambda: run(ready, check=False))

    helper = "mount -t fuse.dfs -o _netdev,hard dfs /mnt/dfs"
    unit = "systemctl enable --now dfs-mount@mnt-dfs"
    run("cat /usr/share/doc/dfs-client/examples/fstab.example >>/etc/fstab")
    for number, (mount, unmount) in enumerate(
        [
            (unit, "systemctl stop dfs-mount@mnt-dfs"),
            ("dfs-mount -o hard --log-file FILE /mnt/dfs", "dfs-mount --unmount DIR"),
            (helper, "umount.fuse.dfs DIR"),
            (helper, "dfs-mount --unmount --lazy DIR"),
            (helper, "umount -c DIR"),
            ("mount /mnt/dfs", "umount DIR"),
        ]
    ):
        run(f"{mount}; echo {number} >DIR/last; {unmount}; ! mountpoint -q DIR", fill={"DIR": "/mnt/dfs"})
        assert run("dfs cat /last") == str(number), (mount, unmount)

    run(f": >/etc/fstab; {unit}; cp -a /tree /mnt/dfs")

    # An upgrade restarts the servers and hands the mount over.
    pids = "systemctl show --value -p MainPID dfs-gateway dfs-master dfs-chunkd dfs-mount@mnt-dfs"
    before = set(run(pids).split())
    programs = upgrade_with_a_file_open(run, 2)
    assert len(set(run(pids).split()) - before - {"0"}) == 4, programs
    assert not any("deleted" in program for program in programs), programs

    # The mount outlasts a kill of all the unit's processes.
    kill = "systemctl kill --signal KILL dfs-mount@mnt-dfs 3>&-"
    started = "until journalctl -u dfs-mount@mnt-dfs | grep 'recovered the mount'; do sleep 1; done >&2"
    crash = f"cd /mnt/dfs; exec 3>kept; echo one >&3; sync kept .; {kill}; {started}; echo two >&3; cat kept"
    assert run(crash) == "one\ntwo"

    # A purge stops the units and keeps the data.
    run("echo buffered >/mnt/dfs/last; apt-get purge -y dfs-client dfs-server dfs-gateway")
    run("! mountpoint -q /mnt/dfs")
    assert "dfs" not in run("readlink /proc/[0-9]*/exe || true")

    run(f"{INSTALL}; systemctl start dfs-master dfs-chunkd")
    wait_ready(run, 1)
    run(f"{helper}; {SAME}; grep buffered /mnt/dfs/last; dfs fsck --deep")
    run("dfs-mount --unmount --force DIR", fill={"DIR": "/mnt/dfs"})


def test_the_tarball_installs_a_cluster_with_settings_by_hand(run):
    run("tar xf dfs-*.tar.gz && dfs/deploy/install.sh")
    run("test -s /usr/share/man/man1/dfs.1; cd dfs; deploy/install.sh --new-key")
    master, chunkd = re.findall(
        r"```toml\n(.*?)```", (ROOT / "docs/operations/install.md").read_text(), re.DOTALL
    )
    run("cat >/etc/dfs/master.toml", input=master)
    run("dfs-master --check-config")
    run("cat >/etc/dfs/master.toml", input=master.partition("peers")[0] + "replicas = 1\n")
    run("dfs-master credential admin --out admin.credential")
    run("dfs-master credential chunkd-1 --role chunkd --out chunkd.credential")
    run("systemctl enable --now dfs-master")
    run("install -d -o dfs /etc/dfs/chunkd; install -o dfs -m 600 chunkd.credential /etc/dfs/chunkd")
    run("cat >/etc/dfs/chunkd.toml", input=chunkd)
    run("dfs-chunkd --check-config")
    run("systemctl enable --now dfs-chunkd")
    run("cat >/etc/dfs/client.toml", input='credential = "/root/admin.credential"')
    wait_ready(run, 1)
    run("dfs put /usr/bin/bash /; dfs cat /bash | cmp - /usr/bin/bash")
