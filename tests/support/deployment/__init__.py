"""Deploy dfs on machines made of namespaces, following the documentation: `make deployment`."""
