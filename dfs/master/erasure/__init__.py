"""The conversion of replicated chunks into erasure groups, and back (docs/internals/erasure.md)."""
