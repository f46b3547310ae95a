"""The background compactor, which reclaims dead bytes and merges small extents (docs/internals/extents.md)."""
