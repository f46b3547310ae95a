"""Code that only serves the clients of earlier releases."""
