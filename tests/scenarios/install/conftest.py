"""A fresh Debian system, and a Podman with its own storage and networks."""

import fcntl
import os

import pytest

from harness.basics import need
from harness.settings import write_settings

from .shell import BASE, CACHE, sh


@pytest.fixture(scope="session")
def debian_archive():
    """It is downloaded before a test enters its sandbox."""
    need("mmdebstrap", "podman", "runc")
    if os.geteuid() != 0:
        pytest.skip("needs root")

    archive = CACHE / "bookworm-systemd-fuse3.tar"
    CACHE.mkdir(parents=True, exist_ok=True)
    # A concurrent test must not replace the archive while this one reads it.
    with archive.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not archive.exists():
            part = archive.with_suffix(".part.tar")
            sh(f"mmdebstrap --quiet --variant=apt --include=systemd,fuse3 bookworm '{part}'")
            part.rename(archive)
    return archive


@pytest.fixture(scope="module")
def work(debian_archive, module_sandbox):
    """The directory of a Podman that has the image BASE."""
    work = module_sandbox.work
    settings = {
        "containers": {
            "default_ulimits": ["nofile=4096:4096", "nproc=4096:4096"],
            "log_driver": "k8s-file",
            "http_proxy": False,
        },
        "engine": {
            "runtime": "runc",
            "cgroup_manager": "cgroupfs",
            "events_logger": "file",
            "lock_type": "file",
            "tmp_dir": work / "tmp",
        },
        "network": {"network_backend": "netavark", "network_config_dir": work / "networks"},
    }
    storage = {"driver": "overlay", "graphroot": work / "storage", "runroot": work / "run"}
    os.environ["CONTAINERS_CONF"] = str(write_settings(work / "containers.conf", settings))
    os.environ["CONTAINERS_STORAGE_CONF"] = str(write_settings(work / "storage.conf", {"storage": storage}))

    sh(f"podman import --change ENV=PATH=/usr/sbin:/usr/bin '{debian_archive}' {BASE}")
    return work


@pytest.fixture
def podman(work, request):
    """Removes a test's containers and volumes, and shows their last lines if it has failed."""
    failures = request.session.testsfailed
    yield
    if request.session.testsfailed > failures:
        for name in sh("podman ps --all --format '{{.Names}}'").split():
            print(name, sh(f"podman logs --tail 4 {name} 2>&1", check=False))
    sh("podman rm --all --force --depend --time 0; podman volume rm --all", check=False)
