"""Restoring what a mount of an earlier release has removed."""

import shutil

from harness.basics import released

from .test_trash import EARLIER, FILES, app, cluster, files, use

# The fixtures.
__all__ = ["app", "cluster"]


def test_a_committed_journal_of_an_old_mount_stays_in_the_trash(cluster, app):
    old = cluster.mount("old", programs=released("0.2.0")) / "app"
    use(old)
    shutil.rmtree(old)
    cluster.stop("old")

    cluster.dfs("trash", "restore", "/app")
    assert files(app) - set(EARLIER) == {*FILES, "db"}
