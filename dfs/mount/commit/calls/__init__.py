"""The calls to the cluster that store frozen ranges, starting at `committer`. They keep no state about a file."""
