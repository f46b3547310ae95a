"""The handlers of FUSE requests."""
