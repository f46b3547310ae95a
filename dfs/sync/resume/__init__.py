"""Resumable transfers of one file, for `put`, `get` and `sync`.

A transfer that ends within one step (dfs.client.write.pace) is an ordinary one. A longer one saves its progress under a
hidden name next to the target (dfs.rules.partial_names). The next transfer to that target compares the saved data
with its source by digest, and moves only the rest. Neither sizes nor times are trusted, so the result always equals one
version of the source.
"""
