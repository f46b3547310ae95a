"""The documented import path of `DfsFile`, which is defined in `dfs.client.read.open_file`."""

from dfs.client.read.open_file import DfsFile

__all__ = ["DfsFile"]
