"""Disaster recovery for the masters: find the copies of the metadata, compare them, and plan the return to one."""
