"""Deterministic simulation of the masters' Raft code under faults (`make sim-raft`), and helpers for its tests."""
