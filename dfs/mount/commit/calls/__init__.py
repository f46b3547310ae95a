"""The calls to the cluster that store frozen ranges. They keep no state about a file between commits.

| Module | Job |
| --- | --- |
| `committer` | The entry point. |
| `attempt` | Decides which calls one attempt at a commit makes, and in which order. |
| `truncation_step` | Commits the truncation or the new content with which an attempt begins. |
| `content_calls` | Makes each call, and repeats it after a conflict. `target` has the options that the calls share. |
| `shared_chunks` | Divides the data of one call into chunks. |
| `revision_checks` | Asks the masters what has happened to the file. |
| `replay` | Repeats the recorded calls of an earlier attempt. |
| `trash_copies` | Stores changes that cannot be applied. |
"""
