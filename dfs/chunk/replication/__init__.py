"""Transfers between chunk servers: chain writes, re-replication and salvage."""
