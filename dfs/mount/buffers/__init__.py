"""The uncommitted changes that an open file holds in memory. No cluster I/O."""
