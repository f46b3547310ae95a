"""The metadata that the mount and the kernel cache, and the rules for when it is valid."""
