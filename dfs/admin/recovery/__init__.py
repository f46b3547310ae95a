"""Disaster recovery for the masters: export the metadata, find and compare its copies, and return to one.

`dfs admin recover` only prints the steps. To perform them, it would need a login on every machine, and the right to
stop services there.
"""
