"""The serialization over which the masters compare checksums (dfs.raft.checksums).

It is the checkpoint, which is already equal on all masters, except for the replies in the session table. Those hold
error text and fields that depend on the release that applied the command, so only their types count.

Data that a load rebuilds, such as directory totals, is not covered.
"""

from collections.abc import Iterator

import msgspec

from dfs.master.state.checkpoint import checkpoint
from dfs.master.state.checkpoint.rows import End
from dfs.master.state.clients.sessions import TYPE_SIZE, Sessions
from dfs.master.state.parts import StateParts

_ENCODER = msgspec.msgpack.Encoder()
# An array header and a tag. The row count in the end marker depends on the size of the replies.
_SKIPPED = tuple(_ENCODER.encode(piece)[:2] for piece in (Sessions([]), End(0)))


def canonical_dump(parts: StateParts) -> Iterator[bytes]:
    """Yield bytes that are equal on all masters that have applied the same log."""
    yield from (piece for piece in checkpoint.dump(parts) if not piece.startswith(_SKIPPED))
    for session_id, session in parts.sessions.items():
        replies = [(sequence, reply[:TYPE_SIZE]) for sequence, reply in session.results.items()]
        yield _ENCODER.encode((session_id, session.first_unacked, session.last_used_ms, replies))
