"""The metadata that the mount and the kernel cache, and the rules for when it is valid.

The modules of this package share these terms:

- A *node* is the daemon's record of an inode that the kernel references (`node`).
- A *dentry* is a name that the kernel has cached. A *negative* one records that the name does not exist.
- The *change feed* reports the changes of other clients (`dfs.mount.feed`), so that the daemon can invalidate what is
  cached. A *gap* is a period whose changes it may have lost, as during an outage.
- The feed reports only the inodes that the mount *watches* (`interest`).
- `asked_s` is the `time.monotonic` at which a reply was requested from the masters (`freshness`).
"""
