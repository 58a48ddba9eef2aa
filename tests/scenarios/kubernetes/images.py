"""Container images from this machine's programs, because the test's Kubernetes reaches no registry."""

import hashlib
import json
import platform
import re
import shutil
from pathlib import Path

from harness.basics import PROGRAMS, ROOT, run

IDLE = "localhost/idle:1"
ALIVE = "localhost/alive:1"
DFS_PROGRAMS = ["dfs", "dfs-master", "dfs-chunkd", "dfs-gateway", "dfs-mount", "dfs-csi"]
SYSTEM_PROGRAMS = ["busybox", "bash", "dd", "install", "mountpoint", "sync"]


def dfs_settings():
    """Those that deploy/Containerfile gives the image."""
    text = (ROOT / "deploy/Containerfile").read_text().replace("\\\n", "")
    lines = dict(re.findall(r"(?m)^([A-Z]+) (.*)", text))
    return {"Env": lines["ENV"].split(), "User": lines["USER"], "Entrypoint": json.loads(lines["ENTRYPOINT"])}


def stand_in(command):
    """It ignores the arguments of the sidecar that it replaces."""
    return {"Entrypoint": ["sh", "-c", f"trap exit TERM; {command} & wait", "sh"]}


def fill(root, programs):
    for name in ("usr/bin", "tmp", "www"):
        (root / name).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)
    (root / "www/healthz").touch()

    for program in programs:
        shutil.copy(program, root / "usr/bin")
        for library in re.findall(r"(/\S+) \(0x", run("ldd", program, check=False).stdout):
            run("cp", "--dereference", "--parents", library, root)
    for applet in set(run("busybox", "--list").stdout.split()) - {Path(path).name for path in programs}:
        (root / "usr/bin" / applet).symlink_to("busybox")


def write_archive(archive):
    """All images have the same files. That of dfs has two tags, for an upgrade."""
    parts = archive.with_suffix("")
    own = [PROGRAMS / name for name in DFS_PROGRAMS] + [ROOT / "deploy/dfs-container"]
    fill(parts / "root", [*own, *map(shutil.which, SYSTEM_PROGRAMS)])
    run("tar", "-C", parts / "root", "-cf", parts / "layer.tar", ".")
    shutil.rmtree(parts / "root")
    with (parts / "layer.tar").open("rb") as layer:
        digest = hashlib.file_digest(layer, "sha256").hexdigest()

    common = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "os": "linux",
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    images = [
        (["localhost/dfs:old", "localhost/dfs:new"], dfs_settings()),
        ([IDLE], stand_in("sleep 1d")),
        ([ALIVE], stand_in("httpd -f -p 9808 -h /www")),
    ]
    manifest = []
    for number, (tags, settings) in enumerate(images):
        settings.setdefault("Env", []).append("PATH=/usr/bin")
        (parts / f"{number}.json").write_text(json.dumps(common | {"config": settings}))
        manifest.append({"Config": f"{number}.json", "RepoTags": tags, "Layers": ["layer.tar"]})

    (parts / "manifest.json").write_text(json.dumps(manifest))
    run("tar", "-C", parts, "-cf", archive, ".")
    shutil.rmtree(parts)
