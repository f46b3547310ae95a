"""Seal the tails of record append, including those that a server or a restored state has left behind."""
