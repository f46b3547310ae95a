"""The `dfs` command line: a thin layer over `dfs.client.DfsClient`, with no file system logic of its own."""
