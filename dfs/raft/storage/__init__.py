"""A master's data directory: the journal, checkpoints, and its record of the cluster's identity."""
