"""Synchronize a local directory tree with one in the cluster: filters, listings, comparison and resumable transfers."""
