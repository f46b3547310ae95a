"""`DfsClient.watch`: `schedule` decides which paths to look up, `table` what to report, and `polling` does the I/O."""
