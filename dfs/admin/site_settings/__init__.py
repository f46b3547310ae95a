"""Save the keys, quotas, schedules, erasure policies and bucket settings of a cluster, and apply them to another."""
