"""Jobs for data libraries. Each runs unchanged on local files and on `dfs://`.

Importing this module takes seconds, so tests import it when they run, not during collection.
"""

from concurrent.futures import ProcessPoolExecutor
from functools import cache
from multiprocessing import get_context
from typing import Any

import dask
import dask.dataframe as dd
import duckdb
import fsspec
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.parquet as pq
import xarray as xr
import zarr

Options = dict[str, Any]


def table() -> pd.DataFrame:
    rows = 20_000
    numbers = np.random.default_rng(7).normal(size=rows)
    return pd.DataFrame({"city": np.resize(["Oslo", "Lima", "Rome"], rows), "day": np.arange(rows), "value": numbers})


def paths_below(root: str, options: Options) -> list[str]:
    files, path = fsspec.core.url_to_fs(root, **options)
    return sorted(found[len(path) :] for found in files.find(path))


def pandas_parquet(root: str, options: Options) -> object:
    table().to_parquet(f"{root}/table.parquet", storage_options=options or None)
    return pd.read_parquet(f"{root}/table.parquet", columns=["city", "value"], storage_options=options or None)


def pandas_csv(root: str, options: Options) -> object:
    table().to_csv(f"{root}/table.csv", index=False, storage_options=options or None)
    return pd.read_csv(f"{root}/table.csv", storage_options=options or None)


def pandas_csv_gz(root: str, options: Options) -> object:
    table().to_csv(f"{root}/table.csv.gz", index=False, storage_options=options or None)
    return pd.read_csv(f"{root}/table.csv.gz", storage_options=options or None)


def pandas_csv_with_bom(root: str, options: Options) -> object:
    for mode in ("w", "a"):  # a CSV file for Excel, with rows appended later
        table().to_csv(
            f"{root}/mark.csv",
            index=False,
            header=mode == "w",
            mode=mode,
            encoding="utf-8-sig",
            storage_options=options or None,
        )
    return pd.read_csv(f"{root}/mark.csv", storage_options=options or None)


def pyarrow_dataset(root: str, options: Options) -> object:
    files, path = fsspec.core.url_to_fs(root, **options)
    given: Options = {"filesystem": files, "format": "parquet", "partitioning": ["city"]}
    for _ in range(2):  # the second run overwrites the first
        ds.write_dataset(pa.table(table()), path, existing_data_behavior="delete_matching", **given)
    found = ds.dataset(path, **given).to_table(filter=ds.field("city") == "Lima", columns=["day", "value"])
    with pq.ParquetFile(files.open(f"{path}/Oslo/part-0.parquet")) as one:
        return paths_below(root, options), found.sort_by("day").to_pandas(), one.metadata.num_rows


def dask_threads(root: str, options: Options) -> object:
    with dask.config.set(scheduler="threads", num_workers=2):
        parts = dd.from_pandas(table(), npartitions=4)
        parts.to_csv(f"{root}/csv/*.csv", storage_options=options)
        count = dd.read_csv(f"{root}/csv/*.csv", storage_options=options).day.sum().compute()
        return dask_parquet(root, options), count


def dask_processes(root: str, options: Options) -> object:
    with dask.config.set(scheduler="processes", pool=other_process()):
        return dask_parquet(root, options)


@cache
def other_process() -> ProcessPoolExecutor:
    return ProcessPoolExecutor(1, get_context("spawn"))


def dask_parquet(root: str, options: Options) -> object:
    dd.from_pandas(table(), npartitions=3).to_parquet(f"{root}/parts", storage_options=options)
    total = dd.read_parquet(f"{root}/parts", storage_options=options).groupby("city").value.sum().compute()
    return paths_below(root, options), total.sort_index()


def duckdb_tables(root: str, options: Options) -> object:
    files, path = fsspec.core.url_to_fs(root, **options)
    files.makedirs(path, exist_ok=True)
    table().to_parquet(f"{root}/table.parquet", storage_options=options or None)
    with duckdb.connect() as database:
        if options:
            database.register_filesystem(files)
        source = f"{root if options else path}"
        database.execute(f"COPY (FROM '{source}/table.parquet' ORDER BY day) TO '{source}/copy.csv' (HEADER)")
        database.execute(f"COPY (FROM '{source}/*.parquet') TO '{source}/cities' (FORMAT parquet, PARTITION_BY (city))")
        found = database.execute(f"SELECT city, sum(day) FROM '{source}/copy.csv' GROUP BY city ORDER BY city")
        return found.fetchall(), paths_below(root, options)


def zarr_array(root: str, options: Options) -> object:
    data = np.arange(250_000).reshape(500, 500)
    array = zarr.create_array(
        f"{root}/array", shape=data.shape, chunks=(100, 100), dtype=data.dtype, storage_options=options or None
    )
    array[:] = data
    array[3:5] = 7
    found = zarr.open_array(f"{root}/array", mode="r", storage_options=options or None)
    return found[:10].tolist(), int(found[:].sum()), paths_below(root, options)


def zarr_name_with_brackets(root: str, options: Options) -> object:
    group = zarr.open_group(f"{root}/group", mode="w", storage_options=options or None)
    group.create_array("depthm", data=np.arange(5))
    for name in ("depth[m]", "depth?", "dep*"):
        group.create_array(name, shape=(5,), dtype="i8", overwrite=True)[:] = 0  # deletes the chunk
    return group["depthm"][:].tolist(), paths_below(root, options)


def xarray_dataset(root: str, options: Options) -> object:
    weather = xr.Dataset({"rain": (("day", "place"), np.random.default_rng(3).random((365, 20)))})
    weather.to_zarr(f"{root}/weather.zarr", storage_options=options or None, consolidated=False)
    found = xr.open_zarr(f"{root}/weather.zarr", storage_options=options or None, consolidated=False)
    return float(found.rain.sum()), paths_below(root, options)


def polars_by_open(root: str, options: Options) -> object:
    with fsspec.open(f"{root}/table.parquet", "wb", **options) as file:
        pl.DataFrame({"a": range(1000), "b": ["x", "y"] * 500}).write_parquet(file)
    with fsspec.open(f"{root}/table.parquet", "rb", **options) as file:
        return pl.read_parquet(file, columns=["a"]).sum().rows()


def assert_same(found: object, expected: object) -> None:
    if isinstance(expected, tuple):
        assert isinstance(found, tuple)
        for one, other in zip(found, expected, strict=True):
            assert_same(one, other)
    elif isinstance(expected, pd.DataFrame | pd.Series):
        assert isinstance(found, type(expected))
        assert found.equals(expected)
    else:
        assert found == expected
