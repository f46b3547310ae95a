"""The tables that describe clients: their sessions, locks and access keys."""
