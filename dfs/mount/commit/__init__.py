"""The commit of an open file: how its buffered changes (dfs.mount.buffers) reach the cluster, or a copy.

Read the modules in this order:

1. `machine` decides what each event means for the changes. It has the table of states, and is pure, like `state`,
   `rules` and `effects`.
2. `performer` performs its effects on the buffers and the handover state.
3. `file_commit` runs a commit. `range_sender` and `append_sender` send the changes, and report each result to the
   machine as an event.
4. `calls` turns dirty ranges into chunks and calls to the masters, as `commit_plan` divides them. If another client
   has changed the file, `outcome` decides who wins, and `truncation` merges a delayed `O_TRUNC`.
5. `copies` and `abandoned` save and report the changes that cannot be applied.

| Term | Meaning |
| --- | --- |
| revision | One committed content of a file. Its number is `FileStatus.version`. |
| base | The revision on which the uncommitted changes lie. A later one that cannot become the base is *ahead*. |
| dirty, frozen | Uncommitted ranges are dirty, and frozen while a commit is sending them. |
| in flight | A commit is running, or one of its calls has no reply. |
| kept | The number of leading bytes of the base that no truncation has removed. A *cut* removes stored bytes. |
| delayed truncation | A truncation to size 0 that is committed with the data that follows it. |
| rewrite | Changes that write the whole content of a new or emptied file, in one commit or several. |
| late | The commit has failed and the file is closed, so no program can get an error any more. |
| guarded | A failed commit depended on a lock, which another client may hold by now. |
| yield, superseded | Changes that yield are not merged with a later revision. It supersedes them; they go to a copy. |
| stale | The base is lost, as after a restore of the masters. The changes go to a copy, and the handles fail. |

`history` explains the delayed truncation with an example, and what a commit must know about earlier attempts.
"""
