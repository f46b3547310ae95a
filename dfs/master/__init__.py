"""The master daemon, which keeps the namespace and the chunk map as Raft-replicated state."""
