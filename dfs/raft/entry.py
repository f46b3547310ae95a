"""An entry of the Raft log, as pysyncobj represents it."""

from typing import TypeAlias

Entry: TypeAlias = tuple[bytes, int, int]  # command, log index, term
