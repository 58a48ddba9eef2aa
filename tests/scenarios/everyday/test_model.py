"""Random calls of ordinary users under random ACLs and groups give the same results as on ext4 (tests/model/users/).

DFS_MODEL_SEED is the seed of the first round, and DFS_MODEL_OPERATIONS the number of calls for each identity.
"""

import os
import re
import shutil

import pytest

from harness.basics import PROGRAMS, run, size

from .secure_cluster import SecureCluster

# The options of `dfs access create`, and the identity as dfs-model knows it.
IDENTITIES = {
    "machine": ("", "machine"),
    "confined": ("--path /model", "machine"),
    "root_squash": ("--root-squash", "squashed"),
    "user": ("--user 1001:1001,2001", "user"),
}
# Of the changes that succeed. The others are the first in a directory, follow a recall, or always wait.
ASYNCHRONOUS_SHARE_MIN = 0.4


@pytest.fixture
def reference(sandbox):
    directory = sandbox.work / "reference"
    directory.mkdir()
    if run("stat", "--file-system", "--format=%T", directory).stdout != "ext2/ext3\n":
        run("mke2fs", "-q", "-t", "ext4", sandbox.work / "ext4", "512M")
        run("mount", "-o", "loop", sandbox.work / "ext4", directory)
    return directory


@pytest.mark.needs("mke2fs")
@pytest.mark.parametrize("name", IDENTITIES)
def test_users_get_the_results_of_ext4(sandbox, reference, name):
    options, identity = IDENTITIES[name]
    cluster = SecureCluster(sandbox).up()
    cluster.dfs("mkdir", "/model")
    other = cluster.mount("other", options="rw")
    mount = cluster.mount_with_identity(name, options)

    # It starts itself again as other users, who may not reach the directory that it was built in.
    model = shutil.copy(PROGRAMS / "dfs-model", sandbox.work)
    places = ["--mount", mount if "--path" in options else mount / "model", "--other-mount", other / "model", "--reference", reference]
    amount = ["--seed", os.environ.get("DFS_MODEL_SEED", 1), "--operations", os.environ.get("DFS_MODEL_OPERATIONS", size(50000, 4000))]
    done = run(model, *places, *amount, "--identity", identity, check=False, timeout=1800)
    if done.returncode != 0:
        pytest.fail(done.stderr, pytrace=False)

    cluster.dfs("sync", mount)
    asynchronous = cluster.metric(name, "dfs_mount_async_operations_total")
    cluster.stop(name)
    cluster.check_no_deferred_error(name)
    cluster.dfs("fsck")

    operations, changes, refusals = map(int, re.findall(r"\d+", done.stdout))
    print(f"\n{name}: {done.stdout.strip()}; {asynchronous:.0f} changes were asynchronous")
    assert changes > operations / 10
    assert refusals > operations / 50
    assert asynchronous > ASYNCHRONOUS_SHARE_MIN * changes
