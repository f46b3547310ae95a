"""The `dfs://` file system for fsspec, used by pandas, pyarrow, dask, duckdb, zarr and xarray.

fsspec discovers the class through the `fsspec.specs` entry point. No other part of dfs requires fsspec.
"""

from dfs.fsspec.file_system import DfsFileSystem

__all__ = ["DfsFileSystem"]
