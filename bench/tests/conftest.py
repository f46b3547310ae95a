"""The tests of the benchmarks are here because bench/ imports tests/support, and tests/ does not import bench/."""

from tests.conftest import isolated_home, patient_clusters, pytest_ignore_collect, removed_directories

# Autouse fixtures and this hook apply only below the conftest.py that has them.
__all__ = ["isolated_home", "patient_clusters", "pytest_ignore_collect", "removed_directories"]
