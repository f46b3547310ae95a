"""Deprecated import path of `ReadCounts`, which is defined in `dfs.client.read.chunks`."""

from dfs.client.read.chunks import ReadCounts

__all__ = ["ReadCounts"]
