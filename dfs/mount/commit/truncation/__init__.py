"""The commit of a *contested truncation*: a delayed truncation of a file that another client has changed since.

A mount commits `O_TRUNC` together with the data that follows it. The commit must remove the bytes that the file had
when the program emptied it (the *old* bytes), and keep those that other clients have stored since.

| Module | Job |
| --- | --- |
| `by_edits` | The entry point. It lets the masters tell the two kinds of bytes apart, from their record of edits. |
| `by_extents` | The fallback if the masters cannot. It fetches the extents, and commits the truncation itself. |
| `extent_comparison` | Decides from two lists of extents what the fallback must do. |
| `steps` | What the attempt at a commit passes to this package, and what it gets back. |
"""
