"""A package, so that its modules share the fixtures of conftest.py and stop them after the last test."""
