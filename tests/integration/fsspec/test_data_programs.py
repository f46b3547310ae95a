"""Run the same job of each data library on local files and on `dfs://`, and compare the results."""

from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import fsspec
import pytest

from dfs.client import DfsWriter
from dfs.fsspec.clients import close_clients
from dfs.testing.cluster import ClusterUnderTest

pytestmark = pytest.mark.full

JOBS = (  # functions of tests/support/frontends/data_programs.py
    "pandas_parquet",
    "pandas_csv",
    "pandas_csv_gz",
    "pandas_csv_with_bom",
    "pyarrow_dataset",
    "dask_threads",
    "dask_processes",
    "duckdb_tables",
    "zarr_array",
    "zarr_name_with_brackets",
    "xarray_dataset",
    "polars_by_open",
)


@pytest.fixture(scope="module")
def programs() -> Iterator[ModuleType]:
    from tests.support.frontends import data_programs

    yield data_programs
    data_programs.other_process().shutdown()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    with ClusterUnderTest(tmp_path_factory.mktemp("programs"), chunk_servers=3) as running:
        yield running
        close_clients()


@pytest.mark.parametrize("name", JOBS)
def test_a_job_has_the_same_result_as_on_local_files(
    name: str, programs: ModuleType, cluster: ClusterUnderTest, tmp_path: Path
) -> None:
    job = getattr(programs, name)
    expected = job(str(tmp_path), {})
    found = job(f"dfs:///programs/{name}", {"config": str(cluster.config_path)})
    programs.assert_same(found, expected)


def test_writing_a_table_survives_a_leader_crash(
    programs: ModuleType, cluster: ClusterUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, write = cluster.leader(), DfsWriter.write
    killed: list[str] = []

    def kill_leader_and_write(writer: DfsWriter, data: bytes) -> int:
        if not killed:
            killed.append(leader)
            cluster.kill(leader)
        return write(writer, data)

    monkeypatch.setattr(DfsWriter, "write", kill_leader_and_write)
    options = {"config": str(cluster.config_path)}
    table = programs.table()
    table.to_parquet("dfs:///killed/table.parquet", storage_options=options)
    assert killed == [leader]
    assert programs.pd.read_parquet("dfs:///killed/table.parquet", storage_options=options).equals(table)
    cluster.restart(leader)


def test_a_failed_table_write_leaves_no_file(programs: ModuleType, cluster: ClusterUnderTest) -> None:
    class Unprintable:
        def __str__(self) -> str:
            raise ZeroDivisionError

    options = {"config": str(cluster.config_path)}
    pd = programs.pd
    unprintable = pd.DataFrame({"unprintable": pd.Series([*range(100), Unprintable()], dtype=object)})
    for path in ("failed.csv", "failed.csv.gz"):
        with pytest.raises(ZeroDivisionError):
            unprintable.to_csv(f"dfs:///{path}", storage_options=options)
    with pytest.raises(programs.pa.ArrowInvalid):
        unprintable.to_parquet("dfs:///failed.parquet", storage_options=options)
    assert not [name for name in fsspec.filesystem("dfs", **options).ls("/", detail=False) if "failed" in name]
