"""The kernel's side of a mount: the FUSE protocol, invalidations, error numbers and credentials."""
