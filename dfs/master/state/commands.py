"""The commands that change the replicated state, and how they stand in the Raft log.

A client's mutation (dfs.net.messages.Mutation) is a command as it is. The leader's own commands are below; their type
numbers are never accepted at a port. Time, ids and placement are drawn by the leader before and travel inside.

A new command is born with a level (dfs.feature_level): it stands in `machine.SINCE`. A new field
of an old one comes last, its
default is empty (0, false, ""), and it stays so until its level is reached.

msgspec drops fields behind those that it knows. That is right between a client and a server; in the replicated state
this master would part from the others without a word. So what a newer program wrote and this one does not know is
refused before anything is applied or loaded. Only a further field that is empty says nothing: a newer program writes
what makes no use of it, and both go on side by side until the level is raised.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from dfs.errors import ProtocolError, VersionMismatch
from dfs.feature_level import LEVEL
from dfs.ids import ChunkHandle, ServerId
from dfs.net import messages as m
from dfs.net.parts import AppenderState, Part

ORPHAN_GRACE_MS = 24 * 60 * 60 * 1000  # until a leader proposes what its configuration says

BALANCE_AUTOMATIC, BALANCE_ASKED, BALANCE_STOPPED = BALANCE_MODES = (0, 1, 2)
BALANCE_THRESHOLD_MAX_PPM = 1_000_000


class ReplicaChange(Part, frozen=True, array_like=True):
    """A server got (`is_added`) or lost a replica. An added one of another length or CRC than the map's is ignored."""

    handle: ChunkHandle
    is_added: bool
    length: int = 0
    crc: int = 0


@m.message(0x0800)
class PutServer(m.Message, frozen=True, array_like=True):
    """Add a chunk server to the registry, or change its name, address or rack."""

    server_id: ServerId
    name: str
    address: str
    rack: str


@m.message(0x0801)
class ChangeReplicas(m.Message, frozen=True, array_like=True):
    """Correct the chunk map by what one server said. Unknown handles and unknown servers are ignored."""

    server_id: ServerId
    changes: tuple[ReplicaChange, ...]


@m.message(0x0802)
class ExpireTrash(m.Message, frozen=True, array_like=True):
    """Release at most `limit` trash entries whose time has come by the state clock. Reply: EmptyTrashReply."""

    limit: int


@m.message(0x0803)
class ForgetGarbage(m.Message, frozen=True, array_like=True):
    """`server_id` confirmed that these garbage chunks are gone from it."""

    server_id: ServerId
    handles: tuple[ChunkHandle, ...]


@m.message(0x0804)
class ExpireSessions(m.Message, frozen=True, array_like=True):
    """Drop at most `limit` sessions unused since `idle_ms` by the state clock."""

    idle_ms: int
    limit: int


@m.message(0x0805)
class SetOptions(m.Message, frozen=True, array_like=True):
    """Replicated settings; a new leader proposes them when its configuration differs from the state's.

    `trash_keep_ms` counts for entries that are in the trash already, too; 0 switches the trash off. `replication` is
    the default of files that are created without one. `orphan_grace_ms`: how long after its allocation a chunk may be
    committed; later its replicas are orphans, and deleted.
    """

    trash_keep_ms: int
    replication: int
    orphan_grace_ms: int = ORPHAN_GRACE_MS


@m.message(0x0806)
class SetServerMode(m.Message, frozen=True, array_like=True):
    """What an administrator wants of a server: it shall be drained, or its silence be borne until a moment of the
    state clock (0 = it is not). Both stay through leader changes and new registrations."""

    server_id: ServerId
    is_leaving: bool
    maintenance_until_ms: int


@m.message(0x0807)
class ForgetServer(m.Message, frozen=True, array_like=True):
    """Take a server out of the registry. `Conflict` while a chunk or garbage still names it."""

    server_id: ServerId


@m.message(0x0808)
class TrimReplicas(m.Message, frozen=True, array_like=True):
    """Unlist replicas of one server, of those chunks only that have more registered replicas than their goal."""

    server_id: ServerId
    handles: tuple[ChunkHandle, ...]


@m.message(0x0809)
class SetBalance(m.Message, frozen=True, array_like=True):
    """What an administrator wants of balance: `mode` is one of BALANCE_MODES; `threshold_ppm` counts when it is asked
    for, in millionths."""

    mode: int
    threshold_ppm: int = 0


@m.message(0x080A)
class RaiseLevel(m.Message, frozen=True, array_like=True):
    """All nodes understand this level: what it brought may be used from here on. It never falls."""

    level: int


@m.message(0x080C)
class BeginLife(m.Message, frozen=True, array_like=True):
    """Give a state that has none the number by which it knows the chunks that are allocated from now on."""

    life: int


@m.message(0x080B)
class GiveUpWrites(m.Message, frozen=True, array_like=True):
    """Let uncommitted chunks never be committed any more: all of `writers`; and those that were allocated before
    `horizon_ms` of everybody but the `living`, who were heard since. Reply: Done."""

    writers: tuple[int, ...]
    horizon_ms: int = 0
    living: tuple[int, ...] = ()


class InlineMove(Part, frozen=True, array_like=True, gc=False):
    """Which servers an inline chunk is left to."""

    handle: ChunkHandle
    servers: tuple[ServerId, ...]


@m.message(0x080D)
class MoveInline(m.Message, frozen=True, array_like=True):
    """Drop the bytes of inline chunks that chunk servers have, if the map still names all those servers. Reply: Done.

    So a replica that was lost since it was stored does not count, and whatever became of a chunk meanwhile stays so.
    """

    moves: tuple[InlineMove, ...]


@m.message(0x0818)
class BeginTail(m.Message, frozen=True, array_like=True):
    """Make a chunk the open tail of a file; the chain has created it already. Reply: Done.

    `inode` and `version` are the file's when its appenders were read (`Conflict` otherwise); 0 makes the file.
    `reserves`: all that the tail may take counts for the quotas; commands from before that was so do not say it, and
    must have the outcome they had: records were acknowledged since.
    """

    path: str
    inode: int
    version: int
    handle: ChunkHandle
    servers: tuple[ServerId, ...]  # head first
    size_max: int
    reserves: bool = False
    creator: tuple[int, int] | None = None  # of the file; None before LEVEL_ATTRIBUTES


@m.message(0x0819)
class CommitTail(m.Message, frozen=True, array_like=True):
    """The open tail of a file was sealed: its bytes become an extent, its appenders are remembered. Reply: Done.

    `length` 0: nothing was appended, and there is no chunk.
    """

    path: str
    handle: ChunkHandle
    length: int
    crc: int
    servers: tuple[ServerId, ...]
    appenders: tuple[AppenderState, ...]
    closed: tuple[bytes, ...]


@m.message(0x081A)
class ForgetAppenders(m.Message, frozen=True, array_like=True):
    """Drop at most `limit` appenders that were silent for `idle_ms` by the state clock."""

    idle_ms: int
    limit: int


@m.message(0x0820)
class ExpireLocks(m.Message, frozen=True, array_like=True):
    """Count `passed_ms` as silence of all who hold locks; drop at most `limit` of those whom nobody heard for `idle_ms`
    of it. Reply: Done."""

    idle_ms: int
    passed_ms: int
    limit: int


class Envelope(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A command in the log: the leader's wall clock at proposal, the type number and the encoded command."""

    now_ms: int
    type_code: int
    body: bytes


_ENCODER = msgspec.msgpack.Encoder()
_DECODER: msgspec.msgpack.Decoder[Envelope] = msgspec.msgpack.Decoder(Envelope)


def encode_command(now_ms: int, command: m.Message) -> bytes:
    """Return the log entry of a command; raise `ProtocolError` for one that would end every master."""
    body = m.encode(command)
    if not isinstance(command, m.Mutation):  # a client's was decoded when it came
        m.decode(command.type_code, body)
    return _ENCODER.encode(Envelope(now_ms, command.type_code, body))


def decode_command(data: bytes) -> tuple[int, m.Message]:
    """Return (now_ms, command) of a log entry; raise `VersionMismatch` when that is not all that it says.

    Only a newer program can have written such an entry: a leader decodes what it proposes before (`encode_command`, and
    its port for clients), and every release knows the commands of all before it. So none in an old log may be skipped.
    """
    try:
        envelope = _DECODER.decode(data)
        command = m.decode(envelope.type_code, envelope.body)
    except (ProtocolError, msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise VersionMismatch(f"the log has a command that cannot be read here ({error}); {UPGRADE}") from error
    refuse_unknown(envelope.body, m.encode(command), f"a {type(command).__name__} in the log")
    if isinstance(command, RaiseLevel) and command.level > LEVEL:
        raise VersionMismatch(f"the masters have finished an upgrade to level {command.level}; {UPGRADE}")
    return envelope.now_ms, command


UPGRADE: Final = f"upgrade this master, whose program knows levels up to {LEVEL}"


def refuse_unknown(data: bytes, known: bytes, what: str) -> None:
    """Raise `VersionMismatch` when `data` says more than `known`: what was understood of it, encoded again."""
    if data != known and _says_more(msgspec.msgpack.decode(data), msgspec.msgpack.decode(known)):
        raise VersionMismatch(f"{what} has a field that is not known here; {UPGRADE}")


def _says_more(data: Any, known: Any) -> bool:
    if not isinstance(data, list) or not isinstance(known, list):
        return False
    return any(data[len(known) :]) or any(_says_more(*pair) for pair in zip(data, known, strict=False))
