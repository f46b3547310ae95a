"""What the leader knows about the chunk servers from their heartbeats and reports. None of it is replicated."""
