"""Deterministic simulation of the masters' Raft code under faults (`make sim`), and helpers for Raft unit tests."""
