"""The documented import path of `DfsFile`, which is defined in `dfs.client.read.open_file`."""

from dfs.client.read.open_file import DfsFile, extent_at, inline_bytes, sealed_size_of

__all__ = ["DfsFile", "extent_at", "inline_bytes", "sealed_size_of"]
