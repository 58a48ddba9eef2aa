"""The disks of a fixture's first chunk daemon from level 8: one in use, one drained and one removed."""

import time

DAEMON = "chunkd-1"
DRAINED = "chunkd-1-drained"
REMOVED = "chunkd-1-removed"


def configure(cluster):
    if cluster.data(DRAINED).exists():
        cluster.configure(DAEMON, {"data": [cluster.data(name) for name in (DAEMON, DRAINED, REMOVED)]})


def write(cluster):
    for disk in (cluster.data(DRAINED), cluster.data(REMOVED)):
        disk.mkdir()
    configure(cluster)
    cluster.restart(DAEMON)

    for name in (DRAINED, REMOVED):
        cluster.dfs("disk", "drain", cluster.data(name), "--wait")
    cluster.dfs("disk", "remove", cluster.data(REMOVED))


def write_class_changes(cluster, files):
    """A file that is copied into a class, is read there, and loses the class with its disks."""

    def set_disks(name):
        for daemon in cluster.chunkds:
            cluster.dfs("disk", "set", cluster.data(daemon), "--class", name)

    def classes():
        return [form["class"] for form in cluster.json("stat", "/former-class")[0]["forms"]]

    files.write("former-class", 1000)
    set_disks("hdd")
    cluster.dfs("set", "--wait", "--class", "hdd", "/former-class")
    assert classes() == ["hdd"]

    # With so short a delay, a read is noted once a second.
    cluster.dfs("set", "--cold-class", "hdd", "--after", "2s", "/former-class")
    time.sleep(2)
    cluster.dfs("get", "/former-class", cluster.home / "former-class")

    set_disks("none")
    cluster.wait_for("the chunk loses its class", lambda: classes() == [None])
    cluster.dfs("set", "--class", "none", "--cold-class", "none", "/former-class")


def verify(cluster):
    def disks():
        return {disk["path"]: (disk["state"], disk["class"]) for disk in cluster.json("disk", "ls")}

    expected = {str(cluster.data(name)): ("in use", "ssd") for name in cluster.chunkds}
    expected[str(cluster.data(DRAINED))] = ("drained", None)
    # The list of removed disks has its former path, so only its own mark keeps it out of use.
    expected[str(cluster.data(REMOVED))] = ("failed", None)
    cluster.wait_for(f"the disks are {expected}", lambda: disks() == expected)
