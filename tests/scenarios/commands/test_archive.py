"""`put` and `get` with --archive, --update, --delete and --dry-run."""

import json
import os
import signal
import stat
from pathlib import Path

import pytest

from harness.basics import MIB, UNPRIVILEGED, detach, run, size, wait_for
from harness.local import frozen

from .transfers import TIMES, describe, flags_of, give_to_user, mode_of, names_in, write

pytestmark = pytest.mark.needs("setfacl", "setcap")
only_put = pytest.mark.parametrize("transfer", ["put"], indirect=True)
only_get = pytest.mark.parametrize("transfer", ["get"], indirect=True)

MIRROR = ("--archive", "--update", "--delete")


def test_everything_is_kept_and_attributes_are_fixed_without_data(transfer):
    source = transfer.source
    write(source, "dir/program", "dir/acl", "plain", "n" * 255, os.fsdecode(b"odd\xff\n"))
    write(source, "empty", data=b"")
    write(source, "large", data=os.urandom(size(70, 3) * MIB))
    with (source / "sparse").open("wb") as file:
        os.pwrite(file.fileno(), b"middle", 4 * MIB)
        file.truncate(9 * MIB)
    (source / "link").symlink_to("nowhere")
    (source / "shared").symlink_to("plain")
    for name, kind in {"c": stat.S_IFCHR, "b": stat.S_IFBLK, "p": stat.S_IFIFO, "s": stat.S_IFSOCK}.items():
        os.mknod(source / name, kind | 0o640, os.makedev(4000, 70000))

    for name in ("shared", "p", "dir/program"):
        os.link(source / name, source / f"{name}.2", follow_symlinks=False)
        os.lchown(source / name, 70001, 70002)
        os.setxattr(source / name, "trusted.note", b"\0", follow_symlinks=False)
    (source / "dir/program").chmod(0o6751)
    run("setcap", "cap_net_raw=p", source / "dir/program")
    os.setxattr(source / "dir", "user.empty", b"")
    os.setxattr(source / "plain", "user.long", bytes(2000))
    run("setfacl", "-m", "u:7:rw,g::-", source / "dir/acl", source / "p")
    run("setfacl", "-m", "d:u:8:rx", source / "dir")
    run("chattr", "+A", source / "empty")
    run("setfacl", "-m", "d:u:9:rwx", transfer.target)
    atime = next(TIMES)
    for name in ("link", "dir", "plain"):
        os.utime(source / name, ns=(atime, -1_000_000_001), follow_symlinks=False)

    transfer.target /= "copy"
    copied = transfer("-a")["files"]
    assert {(transfer.target / name).lstat().st_atime_ns for name in ("link", "dir", "plain")} == {atime}
    assert (source / "plain").stat().st_atime_ns == atime
    assert (transfer.target / "sparse").stat().st_blocks * 512 < MIB
    transfer.assert_equal()
    totals = transfer(*MIRROR)
    assert (totals["unchanged"], totals["files"], totals["adjusted"]) == (copied, 0, 0)

    os.chown(transfer.target / "dir/program", 1, 1)
    os.removexattr(source / "dir", "user.empty")
    run("setfacl", "-b", source / "dir/acl")
    (source / "large").chmod(0o400)
    totals = transfer(*MIRROR)
    assert (totals["adjusted"], totals["files"], totals["bytes"]) == (4, 0, 0)
    transfer.assert_equal()


def test_links_are_added_without_data_and_split_and_joined(transfer):
    source = transfer.source
    write(source, "deep/er/old")
    transfer(*MIRROR)
    os.link(source / "deep/er/old", source / "new")
    assert transfer(*MIRROR)["bytes"] == 0
    transfer.assert_equal()

    run("cp", "-a", source / "new", source / "split")
    (source / "split").rename(source / "new")
    assert transfer(*MIRROR)["files"] == 1
    transfer.assert_equal()

    run("ln", "-f", source / "new", source / "deep/er/old")
    assert transfer(*MIRROR)["bytes"] == 0
    transfer.assert_equal()


def test_unprotect_updates_and_deletes_immutable_and_append_only_files(transfer):
    source = transfer.source
    write(source, "dir/changed", "dir/linked", "dir/log", "gone/file")
    for number in range(4):
        os.link(source / "dir/linked", source / f"gone/{number}")
    run("chattr", "-R", "+i", source)
    run("chattr", "-i", "+a", source / "dir/log")
    transfer(*MIRROR)
    transfer.assert_equal()

    run("chattr", "-R", "-ia", source)
    write(source, "dir/changed", "dir/log", "dir/new", data=b"other")
    run("rm", "-r", source / "gone")
    os.link(source / "dir/linked", source / "also")
    run("chattr", "-R", "+i", source / "dir")
    assert "not permitted" in transfer.attempt("-r", "--delete").stderr

    transfer(*MIRROR, "--unprotect", "--exclude=/gone/file")
    assert names_in(transfer.target / "gone") == ["file"]
    assert flags_of(transfer.target / "gone") == flags_of(source / "dir") != 0
    transfer(*MIRROR, "--unprotect")
    transfer.assert_equal()


def test_immutable_and_append_only_files_stay(transfer):
    write(transfer.target, "extra", "log", "replaced", "linked", "dir/file", "gone/sub/file")
    write(transfer.source, "same", "log", "replaced", "dir/new", "fresh")
    os.link(transfer.source / "fresh", transfer.source / "linked")
    run("cp", "-a", transfer.source / "same", transfer.target)
    run("chattr", "+i", "extra", "replaced", "linked", "same", "gone", cwd=transfer.target)
    run("chattr", "+a", "log", "dir", cwd=transfer.target)
    before = describe(transfer.target)
    del before["."]

    assert {path for _, path in transfer.preview(*MIRROR)} <= {".", "fresh"}
    done = transfer.attempt(*MIRROR)

    assert (done.returncode, "--unprotect" in done.stderr) == (1, True), done.stderr
    after = describe(transfer.target)
    assert after.keys() - before.keys() == {".", "fresh"}
    assert {name: after[name] for name in before} == before


def test_update_leaves_a_newer_file(transfer):
    write(transfer.target, "older", data=b"old")
    write(transfer.source, "older", "edited")
    write(transfer.target, "edited", data=b"a day's work")

    totals = transfer("-r", "--update")
    assert (transfer.target / "edited").read_text() == "a day's work"
    assert (totals["files"], totals["newer"]) == (1, 1)

    write(transfer.source, "kind/file")
    os.utime(transfer.source / "kind", ns=(0, next(TIMES)))
    write(transfer.target, "kind")
    done = transfer.attempt(*MIRROR)
    assert (done.returncode, done.stderr.count("is newer")) == (1, 2), done.stderr
    assert (transfer.target / "edited").read_text() == "a day's work"

    transfer(*MIRROR, "--replace-newer")
    transfer.assert_equal()


def test_a_user_hears_of_each_loss_once_and_grants_nobody_more(transfer):
    source = transfer.source
    write(source, "program", "second", "acl", "own/file")
    give_to_user(source / "own", transfer.target)
    os.setxattr(source / "own/file", "user.note", b"1")
    run("chmod", "-R", "a-w", source / "own")
    (source / "program").chmod(0o6775)
    run("setcap", "cap_net_raw=p", source / "program")
    run("setfacl", "-m", "u:1000:r,g::-,o::-", source / "acl")
    run("chattr", "+i", source / "second")
    os.mknod(source / "device", stat.S_IFCHR, os.makedev(4000, 1))

    done = transfer.attempt(*MIRROR, **UNPRIVILEGED)
    assert (done.returncode, done.stderr.count("\n")) == (1, 5), done.stderr
    assert json.loads(done.stdout)["not_kept"] == ["owners", "acls", "capabilities", "flags", "special_files"]
    assert [mode_of(transfer.target / name) for name in ("program", "acl")] == [0o755, 0o600]
    assert transfer.preview(*MIRROR, **UNPRIVILEGED) == []

    write(source, "own/new")
    os.setxattr(source / "own/file", "user.note", b"2")
    assert transfer.attempt(*MIRROR, **UNPRIVILEGED).returncode == 1
    assert os.getxattr(transfer.target / "own/file", "user.note") == b"2"
    assert [mode_of(transfer.target / "own" / name) for name in (".", "file", "new")] == [0o555, 0o444, 0o644]


@only_get
def test_a_file_system_without_acls_gets_the_data_and_narrower_modes(transfer):
    for name in ("one", "two"):
        write(transfer.source, name)
        os.setxattr(transfer.source / name, "user.note", b"1")
        run("setfacl", "-m", "u:7:rw,g:8:-,g::r", transfer.source / name)
        run("chattr", "+a", transfer.source / name)

    run("mount", "-t", "ramfs", "none", transfer.target)
    done = transfer.attempt("-a")
    assert (done.returncode, done.stderr.count("\n")) == (1, 3), done.stderr
    assert json.loads(done.stdout)["not_kept"] == ["acls", "xattrs", "flags"]
    assert ((transfer.target / "two").read_text(), mode_of(transfer.target / "two")) == ("two", 0o640)
    detach(transfer.target)


@pytest.mark.parametrize("mode", [0o000, 0o400])
def test_a_source_that_cannot_be_listed_deletes_nothing(transfer, mode):
    write(transfer.source, "top/a/closed/file", "top/new", "top/was-dir")
    kept = ["top/extra", "top/a/closed/extra", "top/was-dir/file"]
    write(transfer.target, *kept)
    assert transfer.attempt(*MIRROR, sources=["top", "missing"]).returncode == 1

    give_to_user(transfer.source, transfer.target)
    (transfer.source / "top/a/closed").chmod(mode)
    done = transfer.attempt(*MIRROR, **UNPRIVILEGED)
    assert (done.returncode, done.stderr.count("nothing is deleted")) == (1, 1), done.stderr
    assert {*kept, "top/new"} <= set(names_in(transfer.target))
    assert transfer(*MIRROR, "--exclude=closed/", **UNPRIVILEGED)["deleted"] == 3


def test_no_symlink_in_the_target_is_followed(transfer):
    write(transfer.source, "dir/new", "file")
    write(transfer.target, "outside/file")
    outside = transfer.target / "outside"
    transfer.target /= "copy"
    transfer.target.mkdir()
    for name, text in {"dir": "../outside", "file": "../outside/file", "extra": "../outside"}.items():
        (transfer.target / name).symlink_to(text)

    assert [change for change in transfer.preview(*MIRROR) if change != ("attributes", ".")] == [
        ("copy", "dir/new"),
        ("copy", "file"),
        ("delete", "dir"),
        ("delete", "extra"),
        ("mkdir", "dir"),
    ]
    transfer(*MIRROR)
    transfer.assert_equal()
    assert (names_in(outside), (outside / "file").read_text()) == (["file"], "outside/file")


def temporary_file(transfer):
    """Waits for the copy of `dir/large`, which cannot end while the chunk daemon is frozen."""
    return wait_for("the copy begins", lambda: list(transfer.target.glob("dir/.large.*.dfs-part")))[0]


def bytes_read(process):
    return int(Path(f"/proc/{process.pid}/io").read_text().split()[1])


@pytest.fixture
def slow_flags(transfer):
    """Flags with which the data of `dir/large` has to pass the chunk daemon."""
    write(transfer.source, "dir/large", data=os.urandom(4 * MIB))
    transfer.cluster.dfs("sync", transfer.mounted.parent)
    config = transfer.local.with_suffix(".toml")
    config.write_text("local_reads = false\nwrite_memory = 1048576\n")
    return ["-a", "--update", "--config", config]


@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGKILL])
def test_the_same_command_continues_an_interrupted_one(transfer, slow_flags, ending):
    write(transfer.source, "done", data=b"")
    os.link(transfer.source / "dir/large", transfer.source / "dir/large.2")
    with frozen(transfer.cluster.processes["chunkd-1"].pid):
        process = transfer.start(*slow_flags)
        part = temporary_file(transfer)
        assert (mode_of(part), mode_of(part.parent)) == (0o600, 0o700)
        process.send_signal(ending)
        process.communicate(timeout=60)
    assert (process.returncode, part.exists()) == ((130, False) if ending == signal.SIGINT else (-9, True))

    totals = transfer(*slow_flags)
    assert (totals["unchanged"], totals["files"]) == (1, 2)
    transfer.assert_equal()


@only_put
def test_a_file_that_changes_meanwhile_is_copied_again(transfer, slow_flags):
    path = transfer.source / "dir/large"
    before = path.stat()
    with frozen(transfer.cluster.processes["chunkd-1"].pid):
        process = transfer.start(*slow_flags)
        temporary_file(transfer)
        with path.open("r+b") as file:
            file.write(b"changed")
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))

    assert "changed while it was copied" in process.communicate(timeout=60)[1]
    assert process.returncode == 1
    assert transfer(*MIRROR)["files"] == 1
    transfer.assert_equal()


@only_put
@pytest.mark.parametrize("change", ["rewrite", "rewrite, old time", "rewrite, append", "append"])
def test_a_plain_put_stores_no_file_that_is_rewritten_meanwhile(transfer, slow_flags, change):
    path = transfer.source / "dir/large"
    data = os.urandom(32 * MIB)
    write(transfer.source, "dir/large", data=data)
    write(transfer.target, "dir/large", data=b"old")
    transfer.cluster.dfs("sync", transfer.mounted.parent)
    before = path.stat()

    with frozen(transfer.cluster.processes["chunkd-1"].pid):
        process = transfer.start(*slow_flags[2:], sources=["dir/large"], target="dir")
        wait_for("the first block is read", lambda: bytes_read(process) >= MIB)
        with path.open("r+b") as file:
            if "rewrite" in change:
                file.write(bytes(len(data)))
            if "append" in change:
                file.seek(0, os.SEEK_END)
                file.write(b"more")
        if "old time" in change:
            os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))

    errors = process.communicate(timeout=60)[1]
    expected = (0, False, data) if change == "append" else (1, True, b"old")
    assert (process.returncode, "changed while" in errors, (transfer.target / "dir/large").read_bytes()) == expected
    assert names_in(transfer.target) == ["dir", "dir/large"]


def test_a_users_archive_does_not_fail_for_a_selinux_label(transfer):
    write(transfer.source, "file")
    give_to_user(transfer.source, transfer.target)
    os.setxattr(transfer.source / "file", "security.selinux", b"unconfined_u:object_r:user_home_t:s0\0")

    assert transfer("-a", **UNPRIVILEGED)["not_kept"] == []
    assert (transfer.target / "file").read_text() == "file"


def test_a_single_file_removes_only_its_own_leftovers(transfer):
    write(transfer.source, "a")
    write(transfer.target, ".a.0123456789abcdef.dfs-part", ".b.0123456789abcdef.dfs-part")
    transfer(*MIRROR, sources=["a"])
    assert names_in(transfer.target) == [".b.0123456789abcdef.dfs-part", "a"]


@only_put
def test_a_full_quota_fails_the_run_and_the_next_one_completes_it(transfer):
    write(transfer.source, *map(str, range(30)), data=os.urandom(100_000))
    transfer.cluster.dfs("quota", "set", transfer.typed(transfer.target), "--bytes", "1M")
    done = transfer.attempt(*MIRROR)
    assert (done.returncode, json.loads(done.stdout)["ok"]) == (1, False)
    assert "quota" in done.stderr

    transfer.cluster.dfs("quota", "rm", transfer.typed(transfer.target))
    transfer(*MIRROR)
    transfer.assert_equal()


def test_wide_and_deep_trees(transfer):
    write(transfer.source, "d/" * size(400, 40) + "file")
    write(transfer.source, *(f"d/{number}" for number in range(size(5000, 1100))), data=b"")
    names = names_in(transfer.source)
    transfer(*MIRROR)
    assert names_in(transfer.target) == names

    (transfer.source / "nothing").mkdir()
    assert transfer(*MIRROR, sources=["nothing/"])["deleted"] == len(names)
    assert names_in(transfer.target) == []


def test_update_without_archive_keeps_times_and_the_targets_modes(transfer):
    write(transfer.target, "old")
    write(transfer.source, "old", "new")
    (transfer.source / "new").chmod(0o4777)
    (transfer.target / "old").chmod(0o640)
    assert [transfer("-r", "--update")["files"] for _ in range(2)] == [2, 0]
    assert [mode_of(transfer.target / name) for name in ("old", "new")] == [0o640, 0o755]


def test_dry_run_alone_previews_the_plain_command(transfer):
    write(transfer.source, "dir/file")
    for source in ("dir", "dir/"):
        before = names_in(transfer.target)
        planned = [path for _, path in transfer.preview("-r", sources=[source], target="new")]
        transfer("-r", sources=[source], target="new")
        assert names_in(transfer.target) == sorted(before + planned)


def test_dangerous_and_meaningless_commands_are_refused(transfer):
    write(transfer.source, "a/file", "b/file", "cache")
    write(transfer.target, "cache/kept")
    inner = transfer.typed(transfer.mounted / "inner")
    for text, words in {
        "cannot be used with": transfer.words(["-an", "--delete"]),
        "needs --archive or --recursive": transfer.words(["--delete"]),
        "no closing": transfer.words([*MIRROR, "--exclude=[a"]),
        "different names": transfer.words(MIRROR, ["a/", "b/"]),
        "standard input": ["put", "-a", "-", inner],
        "name the local target": ["get", *MIRROR, inner],
        "is empty": ["get", *MIRROR, inner, ""],
        "overlaps": ["put", "-a", transfer.mounted, inner],
    }.items():
        transfer.cluster.refused(2, text, *words, cwd=transfer.local)

    words = transfer.words([*MIRROR, "--exclude=cache/"], ["cache"])
    transfer.cluster.refused(1, "excluded directory", *words)
    assert names_in(transfer.target) == ["cache", "cache/kept"]


def test_a_bucket_keeps_its_settings_and_versions(transfer):
    write(transfer.target, ".dfs-upload-settings", ".dfs-uploaded/version")
    own = names_in(transfer.target)
    write(transfer.target, "extraneous")

    transfer(*MIRROR)
    assert names_in(transfer.target) == (own if transfer.command == "put" else [])
