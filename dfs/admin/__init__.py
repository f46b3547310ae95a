"""The operator's tools, which start, inspect, test and recover a cluster. Their commands are in dfs.cli."""
