"""Commands that copy data between this machine and the cluster."""
