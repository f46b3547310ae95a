"""Reads that span several tables: path resolution, statuses and listings."""
