"""Partial failures of one of three machines, under load: `python -m tests.support.partial`."""
