"""The write path: allocate chunks, store them on their chains, commit the file."""
