"""A master changes its state engine by a restart, and never serves a damaged store."""

from harness.basics import refused, run

from .tree import Tree, cluster_with, engine_on_disk


def reported_engines(cluster):
    checks = cluster.json("doctor", check=False)["checks"]
    return next((check["detail"] for check in checks if check["check"] == "engines"), "")


def damage_tables(cluster, name):
    """Returns their former contents."""
    tables = {path: path.read_bytes() for path in cluster.data(name).glob("state-fjall-*/tables/*")}
    assert tables
    for path, data in tables.items():
        path.write_bytes(data[:40] + bytes([data[40] ^ 1]) + data[41:])
    return tables


def test_a_single_master_changes_both_ways_and_refuses_damage(sandbox):
    cluster = cluster_with(sandbox, [None]).up()
    tree = Tree(cluster)
    assert engine_on_disk(cluster, "master-1") == "sled"

    for engine, end in [("fjall", cluster.kill), ("sled", cluster.kill), ("fjall", cluster.stop)]:
        tree.grow_until_the_log_is_purged()
        end("master-1")
        cluster.configure("master-1", {"state_engine": engine})
        cluster.start("master-1")
        cluster.wait_ready()
        assert engine_on_disk(cluster, "master-1") == engine
    tree.verify()

    checkpoints = cluster.data("master-1") / "snapshots"
    cluster.wait_for("the store is the only copy", lambda: not any(checkpoints.iterdir()))
    cluster.stop("master-1")
    tables = damage_tables(cluster, "master-1")
    for engine in ("sled", "fjall"):
        cluster.configure("master-1", {"state_engine": engine})
        done = run(*cluster.command("master-1"), check=False, timeout=60)
        assert done.returncode == 1
        assert "its files are damaged" in done.stderr
        assert "dfs-master restore" in done.stderr

    # The refused starts have deleted nothing.
    for path, data in tables.items():
        path.write_bytes(data)
    cluster.start("master-1")
    cluster.wait_ready()
    tree.verify()


def test_a_restored_master_that_still_lists_its_peers_refuses_damage(sandbox):
    cluster = cluster_with(sandbox, ["fjall"] * 3).up()
    Tree(cluster).grow()
    backup = sandbox.work / "backup"
    run(*cluster.command("master-1"), "backup", backup)
    cluster.stop("mount", *cluster.masters)
    cluster.wipe("master-1")
    run(*cluster.command("master-1"), "restore", backup)
    cluster.start("master-1")
    cluster.wait_ready()

    data = cluster.data("master-1")
    cluster.wait_for("the store is the only copy", lambda: not any((data / "snapshots").iterdir()))
    cluster.stop("master-1")
    damage_tables(cluster, "master-1")
    done = run(*cluster.command("master-1"), check=False, timeout=60)
    assert done.returncode == 1
    assert "its files are damaged" in done.stderr
    assert not list(data.glob("*.old"))


def test_a_group_changes_one_master_at_a_time_and_repairs_damage(sandbox):
    cluster = cluster_with(sandbox, ["sled", "sled", "fjall"]).up()
    tree = Tree(cluster)
    tree.grow_until_the_log_is_purged()

    for name, engine in zip(cluster.masters, ["fjall", "fjall", "sled"], strict=True):
        cluster.stop(name)
        tree.grow()
        cluster.wait_for("it is listed as down", lambda: " down" in cluster.dfs("master", "ls").stdout)
        cluster.configure(name, {"state_engine": engine})
        cluster.start(name)
        cluster.wait_replicated()
    expected = "master 1: fjall, master 2: fjall, master 3: sled"
    cluster.wait_for("dfs doctor shows the engines", lambda: reported_engines(cluster) == expected)

    tree.grow_until_the_log_is_purged()
    cluster.stop("master-1")
    damage_tables(cluster, "master-1")
    cluster.start("master-1")
    cluster.wait_logged("master-1", "its files are damaged.*gets everything from the others")
    cluster.wait_replicated()
    assert (cluster.data("master-1") / "state.old/current").exists()
    tree.verify()


def test_an_unknown_engine_is_refused(sandbox):
    cluster = cluster_with(sandbox, ["rocksdb"])
    refused(2, "sled.*fjall", *cluster.command("master-1"))
