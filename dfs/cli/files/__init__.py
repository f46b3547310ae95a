"""Commands that inspect and change files inside the cluster."""
