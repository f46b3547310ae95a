"""Fault injection for real test clusters (processes, disks, network, clocks), and the harness behind `make chaos`."""
