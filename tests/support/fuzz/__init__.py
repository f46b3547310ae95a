"""Fuzzing of all dfs parsers: any input must give a result or a `DfsError`."""
