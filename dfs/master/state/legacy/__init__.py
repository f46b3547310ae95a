"""Code that only serves older feature levels and the clients of earlier releases."""
