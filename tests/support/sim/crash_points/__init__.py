"""Crash-point testing: interrupt each client operation at every step and check the resulting state."""
