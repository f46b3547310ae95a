"""The leader's services for files: chunk lookup and allocation, record append, lock queues and change feeds."""
