"""Boots a Debian kernel in qemu, without KVM and without a network device, and runs old_kernel/guest.sh.

The initramfs holds the programs and the tests. The guest mounts the host's /usr read-only, for bash, Python
and the libraries.
"""

import getpass
import importlib.util
import lzma
import os
import platform
import re
import shlex
import shutil
import tempfile
from pathlib import Path

import pytest

from harness.basics import PROGRAMS, ROOT, need, run

GUEST_SECONDS = 3300
KERNELS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "dfs/kernels")
# In load order. A kernel may have some of them built in, or not need them.
MODULES = [
    *("virtio_ring", "virtio", "virtio_pci_legacy_dev", "virtio_pci_modern_dev", "virtio_pci"),
    *("netfs", "fscache", "9pnet", "9pnet_virtio", "9p", "fuse"),
]
PYTEST_MODULES = ["pytest", "_pytest", "py", "pluggy", "iniconfig", "packaging", "pygments"]
USERS = {"root": 0, "daemon": 1, "bin": 2, "nobody": 65534}
GROUPS = {"root": 0, "daemon": 1, "bin": 2, "nogroup": 65534}


def need_host():
    if platform.machine() != "x86_64" or not Path("/lib").is_symlink():
        pytest.skip("the guest needs an x86-64 host with a merged /usr")

    need("qemu-system-x86_64", "busybox", "/usr/bin/python3", "fusermount3", "strip", "dpkg-deb", "ip", "ps")
    if run("ldd", shutil.which("busybox"), check=False).returncode == 0:
        pytest.skip("busybox is linked dynamically (package busybox-static)")


def unpack_kernel(package, kernel, work):
    """Keeps the image and the modules of a kernel package in the directory `kernel`."""
    contents = work / "package"
    run("dpkg-deb", "--extract", package, contents)
    KERNELS.mkdir(parents=True, exist_ok=True)

    with tempfile.TemporaryDirectory(prefix="new.", dir=KERNELS) as staging:
        modules = Path(staging, "kernel/modules")
        modules.mkdir(parents=True)
        image = next(contents.glob("boot/vmlinuz-*"), None)
        assert image, f"{package} has no kernel image"
        shutil.copy(image, modules.parent / "vmlinuz")

        for file in contents.rglob("*.ko*"):
            name = file.name.partition(".")[0]
            if name in MODULES:
                code = lzma.decompress(file.read_bytes()) if file.suffix == ".xz" else file.read_bytes()
                (modules / f"{name}.ko").write_bytes(code)
        assert (modules / "9p.ko").exists(), f"{package} has no 9p module"

        try:
            modules.parent.rename(kernel)
        except OSError:
            # A concurrent run may have been faster.
            if not kernel.is_dir():
                raise
    shutil.rmtree(contents)


def find_kernel(work):
    """The cache's directory for the package in DFS_TEST_KERNEL, or for the newest Linux 6.1 of apt."""
    if package := os.environ.get("DFS_TEST_KERNEL"):
        kernel = KERNELS / "_".join(run("dpkg-deb", "--show", package).stdout.split())
        if not kernel.is_dir():
            unpack_kernel(package, kernel, work)
        return kernel

    need("apt-cache")
    names = run("apt-cache", "pkgnames", "linux-image-6.1.0-").stdout
    revisions = re.findall(r"(?m)^linux-image-6\.1\.0-(\d+)-amd64$", names)
    if not revisions:
        pytest.skip("apt knows no Linux 6.1 package: run apt-get update on Debian 12, or set DFS_TEST_KERNEL")

    kernel = KERNELS / f"linux-image-6.1.0-{max(revisions, key=int)}-amd64"
    if not kernel.is_dir():
        run("apt-get", "download", "-o", f"APT::Sandbox::User={getpass.getuser()}", kernel.name, cwd=work)
        (package,) = work.glob(f"{kernel.name}_*.deb")
        unpack_kernel(package, kernel, work)
    return kernel


def install_system(tree, kernel):
    for name in ("dev", "etc", "proc", "sys", "tmp", "usr", "var/tmp"):
        (tree / name).mkdir(parents=True)
    for name in ("bin", "sbin", "lib", "lib64"):
        (tree / name).symlink_to(f"usr/{name}")

    shutil.copy(shutil.which("busybox"), tree / "busybox")
    shutil.copy(Path(__file__).parent / "old_kernel/init.sh", tree / "init")
    shutil.copytree(kernel / "modules", tree / "modules")
    (tree / "modules/order").write_text("".join(f"{name}\n" for name in MODULES))

    # Debian reaches awk through this directory.
    shutil.copytree("/etc/alternatives", tree / "etc/alternatives", symlinks=True)
    accounts = (f"{name}:x:{uid}:{uid}::/:/bin/sh\n" for name, uid in USERS.items())
    (tree / "etc/passwd").write_text("".join(accounts))
    (tree / "etc/group").write_text("".join(f"{name}:x:{gid}:\n" for name, gid in GROUPS.items()))


def install_tests(top, tools, variables):
    for name in ("bin", "python", "scripts", "tests"):
        (top / name).mkdir(parents=True)
    for name in ("dfs", "dfs-master", "dfs-chunkd", "dfs-mount"):
        run("strip", "--strip-debug", "-o", top / "bin" / name, PROGRAMS / name)
    for name in tools:
        shutil.copy(shutil.which(name), top / "bin")

    # With their times, so that their bytecode stays valid.
    for module in map(importlib.util.find_spec, PYTEST_MODULES):
        (source,) = module.submodule_search_locations or [module.origin]
        metadata = Path(source).parent.glob(f"{module.name}-*.dist-info")
        run("cp", "-a", source, *metadata, top / "python")

    shutil.copy(ROOT / "scripts/quickstart", top / "scripts")
    tests = ["cluster", "harness", "scenarios", "conftest.py", "pytest.ini"]
    run("cp", "-r", *tests, top / "tests", cwd=ROOT / "tests")
    exports = (f"export {name}={shlex.quote(value)}\n" for name, value in variables.items())
    (top / "settings").write_text("".join(exports))


def make_initramfs(work, kernel, tools, variables):
    tree = work / "initramfs"
    install_system(tree, kernel)
    install_tests(tree / "dfs", tools, variables)
    run("chmod", "-R", "a+rX", tree)

    archive = work / "initramfs.cpio"
    names = run("find", ".", cwd=tree).stdout
    run("busybox", "cpio", "-o", "-H", "newc", "-R", "0:0", "-F", archive, input=names, cwd=tree)
    return archive


def run_guest(work, tools, variables):
    """Returns the output of guest.sh, which gets these further programs and environment variables."""
    need_host()
    need(*tools)
    kernel = find_kernel(work)
    initramfs = make_initramfs(work, kernel, tools, variables)
    console = work / "console"
    output = work / "output"
    console.touch()
    output.touch()

    try:
        run(
            "qemu-system-x86_64",
            *("-accel", "tcg", "-cpu", "max,la57=off", "-smp", 1, "-m", 3072),
            *("-nodefaults", "-nic", "none", "-display", "none", "-no-reboot"),
            *("-kernel", kernel / "vmlinuz", "-initrd", initramfs),
            *("-append", "console=ttyS0 loglevel=5 panic=-1 mitigations=off"),
            *("-virtfs", "local,path=/usr,mount_tag=usr,security_model=none,readonly=on,multidevs=remap"),
            *("-serial", f"file:{console}", "-serial", f"file:{output}"),
            timeout=GUEST_SECONDS,
        )
    finally:
        print(output.read_text(errors="replace"))
        print(
            "--- last lines of the console", *console.read_text(errors="replace").splitlines()[-40:], sep="\n"
        )
    return output.read_text(errors="replace")
