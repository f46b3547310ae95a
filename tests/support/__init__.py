"""What only this project's own tests and benchmarks need; not installed.

Programs that use dfs test with dfs.testing.
"""
