"""Handlers that serve only clients of earlier releases."""
