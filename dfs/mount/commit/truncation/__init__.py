"""Delayed truncation: what an open file records of it, and its commit after another client has changed the file."""
