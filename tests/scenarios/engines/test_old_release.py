"""Release 0.2.0 on a directory that fjall has used."""

from harness.basics import refused, released

from .tree import Tree, cluster_with, engine_on_disk


def test_it_rebuilds_the_current_state_at_level_6_and_refuses_level_7(sandbox):
    old = released("0.2.0")
    cluster = cluster_with(sandbox, [None], {"initial_level": 6}).up()
    tree = Tree(cluster)

    for engine, programs in [("fjall", None), (None, old), ("fjall", None)]:
        tree.grow_until_the_log_is_purged()
        cluster.configure("master-1", {"state_engine": engine})
        cluster.restart("master-1", programs=programs)
        assert engine_on_disk(cluster, "master-1") == (engine or "sled")
        tree.verify()

    cluster.dfs("cluster", "upgrade")
    cluster.stop("master-1")
    cluster.configure("master-1")
    refused(2, "format 7", *cluster.command("master-1", old))
    assert engine_on_disk(cluster, "master-1") == "fjall"
