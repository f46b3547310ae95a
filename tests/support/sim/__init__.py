"""Simulations with virtual time, disks and networks."""
