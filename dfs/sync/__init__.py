"""Synchronize a local directory tree and a tree in the cluster: filters, listings, plans and resumable transfers."""
