"""Client code that the leader runs in a child process."""
