"""What the processes of dfs run on: the clock, the log, metrics, and the checks before a server starts."""
