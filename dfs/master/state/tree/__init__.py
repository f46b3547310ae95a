"""The directory trees: the live namespace, snapshots and deleted files, with their indexes and quotas."""
