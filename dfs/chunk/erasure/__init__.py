"""Erasure coding on a chunk server: parity chunks, the repair of group members, and degraded reads."""
