"""A deterministic simulation of three masters and their chunk servers (docs/internals/testing.md)."""
