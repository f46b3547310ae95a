"""The requests that arrive at a chunk server's port and local socket."""
