"""The serialization of the replicated state."""
