"""The commit of an open file: how its buffered changes (dfs.mount.buffers) reach the cluster, or a copy.

Read the modules in this order:

1. `machine` decides what each event means for the changes. It has the table of states, and is pure, like `state`,
   `rules` and `effects`.
2. `performer` performs its effects on the buffers and the handover state.
3. `file_commit` and `append_sender` send the changes, and report each result to the machine as an event.
4. `calls` turns dirty ranges into chunks and calls to the masters, as `commit_plan` divides them. If another client
   has changed the file, `outcome` decides who wins, and `truncation` merges a delayed `O_TRUNC`.
5. `copies` and `abandoned` save and report the changes that cannot be applied.
"""
