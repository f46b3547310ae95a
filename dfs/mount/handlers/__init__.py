"""The handlers of FUSE requests, and the tables that they share. dfs.mount.filesystem assembles them.

| Module | Requests |
| --- | --- |
| `names` | LOOKUP, READLINK |
| `namespace` | MKDIR, SYMLINK, LINK, UNLINK, RMDIR, RENAME |
| `open_directories` | OPENDIR, READDIR, READDIRPLUS, RELEASEDIR |
| `opening` | OPEN, CREATE, TMPFILE, MKNOD |
| `file_io` | GETATTR, READ, WRITE, LSEEK, FALLOCATE, COPY_FILE_RANGE |
| `closing` | FLUSH, RELEASE, FSYNC, FSYNCDIR |
| `attributes` | SETATTR, and those for extended attributes |
| `statuses` | STATFS |
| `locks` | GETLK, SETLK, SETLKW |

The modules share these terms:

- A *node* is an inode that the kernel references. A *dentry* is a name that the kernel has cached for one.
- A *status* is the metadata of a file as the masters report it. `asked_s` is the time at which it was requested.
- The *content* of an open file (dfs.mount.data.content) is shared by all its handles. It holds the uncommitted, or
  *dirty*, changes on top of a committed revision, the *base*. A *commit* sends them to the cluster.
- The *change feed* reports the changes of other clients, with a short delay.
- The *key* is the access key of the mount, if it has one. Its *grants* limit what the masters permit.
- With the option `nocto`, opens, listings and lookups of absent names may be answered from caches.
- With the option `close=async`, a change or a commit may be *deferred*: it only enters the write-back queue, and
  `MountClient.flush` waits until the masters have it.
- After a crash or an upgrade, a new daemon continues from the *handover state* in shared memory. The kernel sends the
  unanswered requests again, with the bit `k.RESENT` in their IDs. `CallJournal.pending` then lists the calls to the
  masters that the *previous daemon* has made for the current request, and that have not been repeated yet.
"""
