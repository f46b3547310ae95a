"""Run this machine's nodes, an S3 gateway and a dashboard in the foreground, from one directory (`dfs serve`)."""
