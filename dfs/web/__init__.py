"""The dashboard of `dfs web`: cluster health and a file browser, for a web browser."""
