"""Bucket settings in a cluster that an earlier release has founded."""

from harness.basics import released

from .cold import configure_tier
from .test_providers import ADD, cluster

# The fixtures.
__all__ = ["cluster"]


def test_the_new_options_need_level_7(cluster, bucket):
    cluster.start("master-1", "chunkd-1", programs=released("0.2.0"))
    cluster.wait_ready()
    cluster.restart("master-1")
    cluster.refused(1, "needs feature level 7", *ADD, *bucket.options, "--addressing", "virtual")
    configure_tier(cluster, bucket, "--addressing", "path")
