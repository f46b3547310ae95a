"""The FUSE file system: a daemon that serves the kernel's `/dev/fuse` protocol with `DfsClient`."""
