"""Interrupt each operation of the client at every one of its steps, and look at what is left."""
