"""Cluster discovery, connection pooling and requests to the masters."""
