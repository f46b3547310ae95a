"""Versioned directories, and restoring and deleting the versions of a path (`DfsClient.versioning`)."""
