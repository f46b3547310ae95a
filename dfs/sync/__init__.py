"""Copy files between this machine and the cluster: the engines of `dfs sync`, `dfs put` and `dfs get`."""
