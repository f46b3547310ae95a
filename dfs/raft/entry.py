"""An entry of the Raft log, as pysyncobj represents it."""

type Entry = tuple[bytes, int, int]  # command, log index, term
