"""With close=async: changes that are answered locally under directory delegations, and sent in ordered batches.

Start at `router`, which decides what is deferred. `sender` has the mount's side of the delegation protocol.

Terms that these modules share:

- A *delegation* reserves a subtree for this mount. The masters *recall* it when another client needs it, and *revoke*
  it if the mount does not return it in time. The *delegate* is the ID under which the mount holds all of them.
- A *deferred* change was reported as successful, and waits in the *queue*. A *direct* one is sent at once.
- The *view* is what the mount knows of its delegated subtrees, including the deferred changes.
- The *allowance* is what the masters have reserved for deferred changes: room in the quotas, and unused *numbers*. A
  number becomes the inode of a new entry, or the revision (`version`) of a file's new content.
- A *request path* usually starts at an inode instead of the root; see `view.split_request_path`.
- The *handover state* is memory that survives the daemon. The next daemon *replays* unfinished requests from it.
"""
