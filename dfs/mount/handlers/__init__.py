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
"""
