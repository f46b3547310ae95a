"""Chaos testing: inject faults into a cluster within safety limits, record client operations, and check the history."""
