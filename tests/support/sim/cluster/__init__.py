"""A deterministic simulation of three masters and their chunk servers (docs/internals/cluster-simulation.md)."""
