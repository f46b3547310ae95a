"""Disaster recovery for the masters: export the metadata, find and compare its copies, and return to one."""
