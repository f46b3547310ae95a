"""Commands that start, inspect and administer a cluster."""
