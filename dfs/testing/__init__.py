"""Helpers for testing programs that use dfs: a disposable cluster, an in-memory client and a fake clock."""
