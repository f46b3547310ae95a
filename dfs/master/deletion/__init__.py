"""Decides every deletion of stored data, and builds every message that deletes (docs/internals/deletion.md)."""
