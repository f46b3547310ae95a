"""The content of `dfs help`: examples, and the pages under docs/. Commands import it only to show help."""
