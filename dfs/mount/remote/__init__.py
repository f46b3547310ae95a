"""The cluster's side of a mount: its requests, commits, leases and lock delegations."""
