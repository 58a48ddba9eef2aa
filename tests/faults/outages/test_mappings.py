"""A mount resumes after its session has expired, while its kernel has pages that a mapping has changed."""

from pathlib import Path

from harness import faults
from harness.basics import wait_for
from harness.calls import write_synced

from .mapping_calls import PAGE, PAGES, fill_pages, lock_and_load, map_file, sync_mapping

# The kernel takes longer to write this many files back than the mount takes to reconnect.
FILES = 8


def test_changed_pages_never_overwrite_newer_data(cluster):
    cluster.start()
    mount, other_mount = cluster.mount(), cluster.mount()
    mapper, other = mount.actor(), other_mount.actor()
    even, odd = range(0, PAGES, 2), range(1, PAGES, 2)
    # What the other mount writes meanwhile.
    kinds = {"same": even, "others": odd, "none": []}
    written = {f"{kind}-{number}": pages for number in range(FILES) for kind, pages in kinds.items()}
    for name in written:
        mapper(write_synced, name, b"0" * PAGES * PAGE)
        mapper(map_file, name)
    for name in written:
        mapper(fill_pages, name, even, b"a")

    with faults.pause(mount):
        mount.wait_expired()
        for name, pages in written.items():
            other(map_file, name)
            other(fill_pages, name, pages, b"b")
            other(sync_mapping, name)
        mapper.begin(lock_and_load, f"same-{FILES - 1}", even[-1])
    loaded = mapper.result()

    expected = {"same": b"b0", "others": b"ab", "none": b"a0"}
    for name in written:
        kind = name.partition("-")[0]
        error = mapper.error_of(sync_mapping, name)
        assert other(Path.read_bytes, Path(name))[::PAGE] == expected[kind] * len(even), name
        assert error == ("EIO" if kind == "same" else None), name
    assert loaded == b"b", "a lock was granted over old pages"

    def saved():
        return [path.read_bytes() for path in other_mount.path.glob(".dfs-conflicts-0/*")]

    wait_for("the refused pages are saved", lambda: b"".join(saved()).count(b"a") == FILES * len(even) * PAGE)
    # One copy of the pages that were buffered in time, and one of the rest.
    assert len(saved()) <= 2 * FILES
