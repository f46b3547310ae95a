"""The cluster's side of a mount: its requests, leases and lock delegations."""
