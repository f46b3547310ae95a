"""The tests of the benchmarks are here because bench/ imports tests/support, and tests/ does not import bench/."""

from tests.conftest import isolated_home, patient_clusters

__all__ = ["isolated_home", "patient_clusters"]  # autouse fixtures
