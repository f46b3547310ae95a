"""Helpers for this project's tests and benchmarks. Not installed; applications use dfs.testing."""
