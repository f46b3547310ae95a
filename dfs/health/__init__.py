"""The health model: one observation of a cluster, pure checks, and findings with stable codes."""
