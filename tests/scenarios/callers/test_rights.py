"""Groups, capabilities and mount flags of callers that /proc shows only in part."""

import os

import pytest

from harness.actor import Actor
from harness.basics import run

from .mounts import AS_USER, OWN_PID_NAMESPACE, USER, WITHOUT_PTRACE

GROUP = 4321
AS_MEMBER = ["setpriv", f"--reuid={USER}", f"--regid={USER}", f"--groups={GROUP}"]


@pytest.fixture
def file(directory):
    file = directory / "file"
    file.write_text("text")
    os.chown(file, 0, GROUP)
    file.chmod(0o640)
    return file


@pytest.mark.parametrize("change", ["chmod", "chown"])
def test_an_xattr_is_readable_once_a_written_file_allows_it(file, change):
    os.setxattr(file, "user.note", b"text")
    with open(file, "r+b", buffering=0) as written:
        os.fsync(written.fileno())
        written.write(b"new")
        if change == "chmod":
            file.chmod(0o644)
        else:
            os.chown(file, USER, -1)

        os.seteuid(USER)
        try:
            assert os.getxattr(written.fileno(), "user.note") == b"text"
        finally:
            os.seteuid(0)


@pytest.mark.parametrize(
    ("flags", "call", "arguments"),
    [(0, os.write, [b"two"]), (os.O_APPEND, os.write, [b"two"]), (0, os.ftruncate, [1]), (0, os.posix_fallocate, [0, 100])],
)
def test_a_change_clears_a_set_id_bit_that_another_mount_has_just_set(new_mount, cleanup, file, flags, call, arguments):
    file.chmod(0o666)
    _, top = new_mount()
    program = Actor({})
    cleanup.callback(program.kill)
    program(os.setuid, USER)
    descriptor = program(os.open, str(top / "file"), os.O_WRONLY | flags)
    program(os.write, descriptor, b"one")

    file.chmod(0o4777)
    program(call, descriptor, *arguments)
    assert file.stat().st_mode & 0o7777 == 0o777


def test_capabilities_apply_without_ptrace(new_mount, file):
    _, top = new_mount(WITHOUT_PTRACE)
    capable = [*AS_USER, "--inh-caps=+dac_read_search,+chown", "--ambient-caps=+dac_read_search,+chown"]
    assert run(*capable, "cat", top / "file").stdout == "text"

    run(*capable, "chown", "99", top / "file")
    assert file.stat().st_uid == 99


def test_the_root_of_a_user_namespace_has_its_files_without_ptrace(new_mount, file):
    _, top = new_mount(WITHOUT_PTRACE)
    script = """
        cd "$0"; echo mine >own; chmod 0 own; mkdir -m 0 dir; mv own dir; cat dir/own
        cat file 2>/dev/null || echo refused"""
    assert run(*AS_USER, "unshare", "--map-root-user", "sh", "-ec", script, top).stdout == "mine\nrefused\n"


def test_groups_apply_with_the_proc_of_an_outer_namespace(new_mount, file):
    mount, top = new_mount(OWN_PID_NAMESPACE)
    inside = ["nsenter", "--pid", "--target", *mount.children()]
    assert run(*inside, *AS_MEMBER, "cat", top / "file").stdout == "text"


def test_groups_apply_with_hidepid(new_mount, cleanup, file):
    run("mount", "-t", "proc", "-o", "hidepid=2,gid=99", "proc", "/proc")
    cleanup.callback(run, "umount", "--lazy", "/proc")
    _, top = new_mount(WITHOUT_PTRACE)
    assert run(*AS_MEMBER, "cat", top / "file").stdout == "text"


def test_the_flags_of_another_mount_namespace_apply_without_ptrace(new_mount, file):
    os.utime(file, (1, 2))
    mount, top = new_mount(WITHOUT_PTRACE)
    script = 'mount -o remount,bind,noatime "$0"; exec "$@"'
    run("unshare", "--mount", "sh", "-ec", script, mount.path, *AS_MEMBER, "cat", top / "file")
    assert (top / "file").stat().st_atime == 1
