"""Masters and chunk servers in the process of the test: the real services, without daemons to start."""
