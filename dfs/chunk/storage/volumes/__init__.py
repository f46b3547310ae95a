"""Volumes: append-only files that each pack many small replicas."""
