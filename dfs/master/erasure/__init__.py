"""The conversion of replicated chunks into erasure groups, and back (docs/internals/erasure.md).

A *policy* gives a directory a *code* k+m. Up to k of its chunks then form a *group* with m parity chunks. Each
*member* of a group needs only one replica, on its *home* server, and its surplus replicas are *trimmed* (deleted)
later. A member *expands* when it regains its replicas in order to leave its group.

`ChunkView.replication` is the number of replicas that a chunk's files ask for. It is 0 if no file uses the chunk, which
is the case for parity, and for a deleted member that stays because the others need it for decoding.
"""
