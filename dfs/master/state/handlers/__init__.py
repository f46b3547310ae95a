"""The command handlers, which change the tables."""
