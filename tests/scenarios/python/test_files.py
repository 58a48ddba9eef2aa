"""Open files, unseen files and transactions, as a mount sees them."""

import array
import contextlib
import errno
import gzip
import io
import os
import random
import signal
import stat
import weakref

import fsspec
import pytest

from harness.basics import MIB, size


def permissions(path):
    return stat.S_IMODE(path.stat().st_mode)


def outcome(call, *arguments):
    try:
        return call(*arguments)
    except (OSError, ValueError) as error:
        return type(error)


@pytest.mark.parametrize("mode", ["rb", "r+b", "wb", "w+b", "xb", "x+b", "ab", "a+b"])
@pytest.mark.parametrize("exists", [True, False])
def test_each_mode_acts_as_on_a_local_disk(fs, top, mnt, tmp_path, mode, exists):
    def history(opener, path, as_seen):
        if exists:
            as_seen.write_bytes(b"0123456789")

        with opener(path, mode) as file:
            steps = [(file.tell,), (file.read, 2), (file.write, b"ab"), (file.flush,), (file.seek, 1), (file.write, b"c"), (file.flush,)]
            steps += [(file.seek, 0), (file.read,), (file.seek, -1, os.SEEK_END), (file.readable,), (file.writable,)]
            results = [outcome(*step) for step in steps]
        return results, outcome(file.read), as_seen.read_bytes()

    local = tmp_path / "file"
    assert outcome(history, fs.open, f"{top}/file", mnt / "file") == outcome(history, open, local, local)


def test_random_calls_give_the_results_of_a_local_file(fs, top, mnt, tmp_path):
    rng = random.Random(1)
    with fs.open(f"{top}/file", "w+b") as ours, open(tmp_path / "file", "w+b") as local:
        for step in range(size(2000, 200)):
            length = rng.choice([0, 1, 1000, 70_000, 300_000])
            calls = [("read", length), ("write", rng.randbytes(length)), ("seek", rng.randrange(MIB)), ("readline",), ("tell",)]
            calls += [("seek", 0, os.SEEK_END), ("truncate", rng.randrange(MIB))]
            name, *arguments = rng.choice(calls)
            assert getattr(ours, name)(*arguments) == getattr(local, name)(*arguments), (step, name)

    assert (mnt / "file").read_bytes() == (tmp_path / "file").read_bytes()


def test_readinto_fills_any_buffer(fs, top):
    numbers = array.array("d", range(MIB))
    with fs.open(f"{top}/file", "wb") as file:
        assert file.write(numbers) == 8 * MIB

    found = array.array("d", bytes(8 * MIB))
    with fs.open(f"{top}/file") as file:
        assert (file.size, file.readinto(found), file.readinto(found)) == (8 * MIB, 8 * MIB, 0)
        assert found == numbers

        tail = bytearray(b"-" * 20)
        file.seek(-8, os.SEEK_END)
        assert file.readinto(memoryview(tail)[2:]) == 8
        assert tail == b"--" + numbers[-1:].tobytes() + b"-" * 10


def test_appends_take_turns_with_a_mount(fs, top, mnt):
    with fs.open(f"{top}/log", "ab") as ours, open(mnt / "log", "ab") as theirs:
        for file, line in [(ours, b"1"), (theirs, b"2"), (ours, b"3"), (theirs, b"4")]:
            file.write(line)
            file.flush()
    assert (mnt / "log").read_bytes() == fs.cat(f"{top}/log") == b"1234"


def test_text_and_compression_by_url(top, mnt):
    with fsspec.open(f"dfs://{top}/new/text", "w", encoding="utf-16") as file:
        file.write("größer\nkleiner\n")
    assert (mnt / "new/text").read_text("utf-16") == "größer\nkleiner\n"

    with fsspec.open(f"dfs://{top}/lines.gz", "wt", compression="infer") as file:
        file.write("one\ntwo\n")
    assert gzip.decompress((mnt / "lines.gz").read_bytes()) == b"one\ntwo\n"

    with fsspec.open(f"dfs://{top}/lines.gz", "rt", compression="infer") as file:
        assert list(file) == ["one\n", "two\n"]


def test_an_open_file_names_no_local_path(fs, top):
    """Given a `BufferedWriter` with a `name`, `to_parquet` of earlier pandas releases writes to that path of this machine."""
    with fs.open(f"{top}/file", "wb") as file:
        assert not (isinstance(file, io.BufferedWriter) and hasattr(file, "name"))


def test_the_umask_applies_at_each_call(fs, top, mnt, umask):
    for mask in (0o077, 0o002):
        umask(mask)
        fs.touch(f"{top}/{mask}/opened")
        fs.pipe(f"{top}/{mask}/piped", b"data")
        fs.mkdir(f"{top}/{mask}/made")

        modes = [permissions(mnt / str(mask) / name) for name in ("opened", "piped", "made", ".")]
        assert modes == [0o666 & ~mask] * 2 + [0o777 & ~mask] * 2


def test_open_writes_in_place_and_pipe_replaces(fs, top, mnt):
    fs.pipe(f"{top}/file", b"first")
    fs.chmod(f"{top}/file", 0o640)

    with open(mnt / "file", "rb", buffering=0) as earlier:
        fs.write_text(f"{top}/file", "second")
        fs.pipe(f"{top}/file", b"third")
        assert earlier.read() == b"second"

    assert ((mnt / "file").read_bytes(), permissions(mnt / "file"), os.listdir(mnt)) == (b"third", 0o640, ["file"])


def test_what_was_closed_outlives_its_process(top, mnt, child):
    writer = child("die_after_closing", top)
    assert writer.process.wait(120) == -signal.SIGKILL, writer.complaints()

    # The mount may wait for the end of the dead session, if the last close had not reached the leader.
    assert (mnt / "closed").read_bytes() == b"closed" * MIB
    assert sorted(os.listdir(mnt)) == ["closed", "moved"]
    assert (mnt / "moved").read_bytes() == b"piped"


def test_the_exit_closes_files_and_commits_none(top, mnt, child):
    child("exit_without_closing", top).succeeds()
    assert {path.name: path.read_text() for path in mnt.iterdir()} == {"binary": "binary", "text": "text"}


@pytest.mark.parametrize("before", [{}, {"file": b"old"}])
@pytest.mark.parametrize("ending", ["commit", "discard"])
def test_an_unseen_file_appears_only_by_its_commit(fs, top, mnt, before, ending):
    def seen():
        return {path.name: path.read_bytes() for path in mnt.iterdir()}

    for name, data in before.items():
        (mnt / name).write_bytes(data)

    with fs.open(f"{top}/file", "wb", autocommit=False) as file:
        file.write(b"new" * MIB)
        file.sync()
        assert seen() == before
    assert seen() == before

    getattr(file, ending)()
    file.discard()
    assert seen() == ({"file": b"new" * MIB} if ending == "commit" else before)


def test_one_of_two_exclusive_commits_wins(fs, top, mnt):
    first, second = (fs.open(f"{top}/file", "xb", autocommit=False) for _ in range(2))
    first.write(b"first")
    second.write(b"second")

    first.commit()
    with pytest.raises(FileExistsError):
        second.commit()
    second.discard()
    assert (mnt / "file").read_bytes() == b"first"


def test_a_file_whose_write_has_failed_cannot_be_committed(fs, top, mnt):
    fs.pipe(f"{top}/file", b"old")
    file = fs.open(f"{top}/file", "wb", autocommit=False)
    file.write(b"a part")
    file.seek(2**63 - 2)
    file.write(b"beyond the largest size")

    with pytest.raises(OSError) as raised:
        file.close()
    assert raised.value.errno == errno.EFBIG

    with pytest.raises(OSError):
        file.commit()
    assert (mnt / "file").read_bytes() == b"old"


def test_an_unseen_file_that_is_dropped_is_freed(fs, top):
    dropped = weakref.ref(fs.open(f"{top}/file", "wb", autocommit=False))
    assert dropped() is None


@pytest.mark.parametrize("fails", [False, True])
def test_a_transaction_shows_its_files_at_its_end(fs, top, mnt, tmp_path, fails):
    (tmp_path / "local").write_text("put")

    with contextlib.suppress(ZeroDivisionError), fs.transaction:
        fs.write_text(f"{top}/opened", "opened")
        fs.pipe(f"{top}/piped", b"piped")
        fs.put(str(tmp_path / "local"), f"{top}/put")
        assert os.listdir(mnt) == []
        if fails:
            raise ZeroDivisionError

    fs.write_text(f"{top}/later", "later")
    expected = ["later"] if fails else ["later", "opened", "piped", "put"]
    assert {path.name: path.read_text() for path in mnt.iterdir()} == {name: name for name in expected}


@pytest.mark.parametrize("mode", ["ab", "r+b"])
def test_a_transaction_refuses_a_change_in_place(fs, top, mode):
    fs.pipe(f"{top}/file", b"old")
    with pytest.raises(ValueError, match="in place"), fs.transaction:
        fs.open(f"{top}/file", mode)


@pytest.mark.parametrize(("mode", "compression"), [("w", None), ("wb", "gzip"), ("w", "gzip")])
@pytest.mark.parametrize("ending", ["commit", "discard", "transaction"])
def test_a_commit_includes_what_a_wrapper_holds(fs, top, mnt, mode, compression, ending):
    data = "data" if mode == "w" else b"data"
    if ending == "transaction":
        with fs.transaction:
            unclosed = fs.open(f"{top}/file", mode, compression=compression)
            unclosed.write(data)
    else:
        with fs.open(f"{top}/file", mode, compression=compression, autocommit=False) as file:
            file.write(data)
            getattr(file, ending)()

    if ending == "discard":
        assert os.listdir(mnt) == []
    else:
        with fs.open(f"{top}/file", compression=compression) as file:
            assert file.read() == b"data"
