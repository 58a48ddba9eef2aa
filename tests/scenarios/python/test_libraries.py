"""pyarrow, pandas and zarr exchange data with a mount, also while the leader fails."""

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.parquet as pq
import zarr

from harness.basics import size

MASTERS = 3
ROWS = size(2_000_000, 100_000)
VALUES = np.random.default_rng(1).random(ROWS)
TABLE = pa.table({"id": np.arange(ROWS), "part": np.arange(ROWS, dtype="int32") % 3, "value": VALUES})
HALF = ROWS // 2


def new_array(store):
    return zarr.create_array(store, shape=ROWS, chunks=ROWS // 10, dtype="float64", overwrite=True)


def test_partitioned_data_sets_pass_both_ways(fs, top, mnt):
    def read(path, **where):
        return ds.dataset(path, partitioning="hive", **where).to_table().select(TABLE.column_names).sort_by("id")

    # The second write replaces the first.
    options = {"format": "parquet", "partitioning": ["part"], "partitioning_flavor": "hive", "existing_data_behavior": "delete_matching"}
    ds.write_dataset(TABLE, f"{top}/ours", filesystem=fs, basename_template="old-{i}.parquet", **options)
    ds.write_dataset(TABLE, f"{top}/ours", filesystem=fs, **options)
    ds.write_dataset(TABLE, mnt / "theirs", **options)

    assert read(mnt / "ours").equals(TABLE)
    assert read(f"{top}/theirs", filesystem=fs).equals(TABLE)


def test_pandas_takes_urls(top, mnt):
    frame = TABLE.slice(0, 1000).to_pandas()
    frame.to_parquet(f"dfs://{top}/ours.parquet")
    frame.to_pickle(mnt / "theirs.pickle.gz")

    pd.testing.assert_frame_equal(pd.read_parquet(mnt / "ours.parquet"), frame)
    pd.testing.assert_frame_equal(pd.read_pickle(f"dfs://{top}/theirs.pickle.gz"), frame)


def test_zarr_reads_parts_of_shards_and_replaces_an_array(top, mnt):
    group = zarr.open_group(mnt / "group")
    group.create_array("sharded", data=VALUES, chunks=(ROWS // 100,), shards=(HALF,))
    new_array(f"dfs://{top}/group/replaced")[:] = VALUES
    new_array(f"dfs://{top}/group/replaced")[:HALF] = 1

    ours = zarr.open_group(f"dfs://{top}/group", mode="r")
    assert sorted(ours.array_keys()) == ["replaced", "sharded"]
    assert np.array_equal(ours["sharded"][HALF - 10 : HALF + 10], VALUES[HALF - 10 : HALF + 10])
    assert np.array_equal(group["replaced"][:], np.repeat([1, 0], HALF))


def test_reads_and_writes_go_on_through_the_failure_of_the_leader(cluster, fs, top, mnt):
    pq.write_table(TABLE, mnt / "theirs.parquet", row_group_size=HALF)
    new_array(mnt / "theirs.zarr")[:] = VALUES
    their_array = zarr.open_array(f"dfs://{top}/theirs.zarr", mode="r")
    our_array = new_array(f"dfs://{top}/ours.zarr")

    with pq.ParquetFile(f"{top}/theirs.parquet", filesystem=fs) as reader, pq.ParquetWriter(f"{top}/ours.parquet", TABLE.schema, fs) as writer:
        writer.write_table(reader.read_row_group(0))
        our_array[:HALF] = their_array[:HALF]

        cluster.kill(cluster.leader())
        our_array[HALF:] = their_array[HALF:]
        writer.write_table(reader.read_row_group(1))

    assert pq.read_table(mnt / "ours.parquet").equals(TABLE)
    assert np.array_equal(zarr.open_array(mnt / "ours.zarr")[:], VALUES)
