"""Reference models, and generators of random commands and operations."""
