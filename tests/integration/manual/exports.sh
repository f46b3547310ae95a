start_cluster
dfs mkdir /projects
