"""Harnesses for erasure coding on real processes."""
