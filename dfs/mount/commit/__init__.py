"""The commit of an open file."""
