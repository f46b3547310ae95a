"""Mounts for tests: in process, where a test takes the place of the kernel, and real ones."""
