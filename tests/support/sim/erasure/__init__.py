"""A simulation of erasure coding: a real master, simulated chunk servers, and an oracle that reads their disks."""
