"""Run a cluster's daemons on this machine (`dfs up`, `dfs down`) and diagnose their health (`dfs doctor`)."""
