"""The sizes up to which a file or a chunk takes a cheaper path, in bytes (docs/internals/extents.md).

Each threshold belongs to one layer: where a chunk is stored, how it is sent, how a disk stores it, or how files share
it. Those that a server checks are part of the protocol, and can only be raised with a feature level.

Packs do not go through the masters: a pack of 1,000 files needs only one chunk, and its data would enter every master's
log. Their files are in traversal order, because neighbours are read and deleted together. The client, not the first
server, fans a small chunk out, because that saves a network hop and does not put the whole cost on one server.
"""

from typing import Final

_KIB: Final = 1024

# --- inline chunks, which the masters store in the Raft log and in memory

# The leader tells clients to send a chunk of up to this size with its commit. Inline data takes memory on every master,
# and each byte brings the next checkpoint closer.
INLINE_SIZE_MAX: Final = 4 * _KIB

# The limit for a whole file that a mount commits individually. Programs such as tar wait for each close, and this saves
# them a round trip and an fsync. The leader checks it for access keys.
INLINE_FILE_SIZE_MAX: Final = 32 * _KIB

# The largest inline chunk that the state machine accepts. Changing it would change the replay of old logs.
INLINE_ACCEPTED_SIZE_MAX: Final = 64 * _KIB

# --- the transfer to the chunk servers

# The client sends a chunk of up to this size to all of its servers in parallel. A larger one takes the replication
# chain, because the client's link would otherwise carry it once per replica.
FAN_OUT_SIZE_MAX: Final = 64 * _KIB

# The largest chunk that is sent in one `StoreChunk`; a larger one is no faster that way. Chunk servers check it.
STORE_SIZE_MAX: Final = 256 * _KIB

# --- a chunk server's disk

# The largest replica that is a record in a volume. Above this size, a file of its own costs little more.
VOLUME_CHUNK_MAX: Final = 256 * _KIB

# --- packs: chunks that several files share

# The largest file that a mount packs. A larger one gains little from sharing a chunk and a commit.
MOUNT_PACKED_SIZE_MAX: Final = 256 * _KIB

# The largest file that `put_many` packs and that `get_many` reads together with others, so that a full pack holds at
# least four files.
PACKED_FILE_SIZE_MAX: Final = 1024 * _KIB

# The size of a full pack. It is small, so that one surviving file does not keep many dead bytes.
PACK_SIZE: Final = 4096 * _KIB
