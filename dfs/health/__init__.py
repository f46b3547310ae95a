"""The health model: one observation of a cluster, checks, and findings with stable codes. Pure."""
