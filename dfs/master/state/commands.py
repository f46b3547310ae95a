"""The commands that the leader generates, and the encoding of all commands in the Raft log.

A client's mutation (`dfs.net.messages.Mutation`) is logged as it is. The commands below are internal: no port accepts
their type codes. The leader chooses timestamps, IDs and replica placement beforehand and includes them in the command.

A new command needs a feature level (dfs.rules.feature_level), which `leader_command` declares on its handler. A new
field of an existing command goes last, has an empty default (0, False, ""), and stays empty until its level is reached.

msgspec ignores unknown trailing fields. That suits the client protocol, but here it would make masters diverge
silently. A master therefore refuses a log entry or checkpoint with unknown content before it applies any of it. Unknown
fields that are empty are accepted, so that old and new releases can run together until the feature level is raised.
"""

from typing import Any, Final

import msgspec

from dfs.errors import ProtocolError, VersionMismatch
from dfs.master.state.cluster.backups import Pin
from dfs.net import messages as m
from dfs.net.parts import AppenderState, NewChunk, Part
from dfs.net.security.caller import Caller
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, ServerId

ORPHAN_GRACE_MS = 24 * 60 * 60 * 1000  # the default until a leader proposes its configured value

BALANCE_AUTOMATIC, BALANCE_ASKED, BALANCE_STOPPED = BALANCE_MODES = (0, 1, 2)
BALANCE_THRESHOLD_MAX_PPM = 1_000_000


class ReplicaChange(Part, frozen=True, array_like=True):
    """A server gained (`is_added`) or lost a replica. A new replica with the wrong length or CRC is ignored."""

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


@m.message(0x08F8)
class PutHardware(m.Message, frozen=True, array_like=True):
    """Record the kernel and the file systems that a registered chunk server runs on."""

    server_id: ServerId
    boot_id: str
    devices: tuple[int, ...]


@m.message(0x0801)
class ChangeReplicas(m.Message, frozen=True, array_like=True):
    """Update the chunk map from one server's report. Unknown handles and unknown servers are ignored."""

    server_id: ServerId
    changes: tuple[ReplicaChange, ...]


@m.message(0x0802)
class ExpireTrash(m.Message, frozen=True, array_like=True):
    """Free up to `limit` trash entries that have expired by the replicated state's clock. Reply: EmptyTrashReply.

    It also does one step of the oldest unfinished sweep (dfs.master.state.versions.sweeps).
    """

    limit: int


@m.message(0x08F3)
class ContinueSweep(m.Message, frozen=True, array_like=True):
    """Visit up to `limit` entries of the unfinished sweep with the index `turn`, modulo their number. Reply: Done."""

    turn: int
    limit: int


@m.message(0x08F4)
class SweepAhead(m.Message, frozen=True, array_like=True):
    """Visit up to `limit` entries of unfinished sweeps, for which requests for these paths wait. Reply: Done."""

    paths: tuple[str, ...]
    is_shallow: bool
    limit: int


@m.message(0x08F2)
class ExpireKeyTrash(m.Message, frozen=True, array_like=True):
    """Free those of these trash entries that give way to the access key, because the cluster is full.

    `size` is that of the entries when the leader chose them. Reply: EmptyTrashReply.
    """

    key_id: bytes
    trash_ids: tuple[int, ...]
    size: int


@m.message(0x0803)
class ForgetGarbage(m.Message, frozen=True, array_like=True):
    """Record that `server_id` has deleted its replicas of these garbage chunks."""

    server_id: ServerId
    handles: tuple[ChunkHandle, ...]


@m.message(0x0804)
class ExpireSessions(m.Message, frozen=True, array_like=True):
    """Drop up to `limit` client sessions that have been idle for `idle_ms` by the replicated state's clock."""

    idle_ms: int
    limit: int


@m.message(0x0805)
class SetOptions(m.Message, frozen=True, array_like=True):
    """Change the replicated settings. A new leader proposes this when its configuration differs from the state.

    `trash_keep_ms` also applies to existing trash entries; 0 disables the trash. `replication` is the default for new
    files. `orphan_grace_ms` is how long after allocation a chunk may be committed; after that, its replicas are deleted
    as orphans.
    """

    trash_keep_ms: int
    replication: int
    orphan_grace_ms: int = ORPHAN_GRACE_MS


@m.message(0x0806)
class SetServerMode(m.Message, frozen=True, array_like=True):
    """Mark a server as draining, or as in maintenance until a given time (0: not in maintenance).

    The time refers to the replicated state's clock. Both settings survive leader changes and re-registration of the
    server.
    """

    server_id: ServerId
    is_leaving: bool
    maintenance_until_ms: int


@m.message(0x0807)
class ForgetServer(m.Message, frozen=True, array_like=True):
    """Remove a server from the registry. Fails with `Conflict` while it has replicas, garbage or unsealed chunks."""

    server_id: ServerId


@m.message(0x0808)
class TrimReplicas(m.Message, frozen=True, array_like=True):
    """Unregister a server's replicas of these chunks, skipping any chunk that is not over-replicated."""

    server_id: ServerId
    handles: tuple[ChunkHandle, ...]


@m.message(0x0809)
class SetBalance(m.Message, frozen=True, array_like=True):
    """Set the balancer's mode, one of BALANCE_MODES.

    `threshold_ppm` is the tolerated difference in utilization, in parts per million, for a manual run (BALANCE_ASKED).
    """

    mode: int
    threshold_ppm: int = 0


@m.message(0x080A)
class RaiseLevel(m.Message, frozen=True, array_like=True):
    """Raise the feature level after all nodes support it. The level never decreases.

    The step to feature level 3 starts the compactor, so it also protects what the leader knows nothing of: it pins the
    chunks of earlier exports for `export_keep_ms`, and holds the files that clients may have open for `hold_ms`.
    """

    level: int
    export_keep_ms: int = 0
    hold_ms: int = 0


@m.message(0x080C)
class BeginIncarnation(m.Message, frozen=True, array_like=True):
    """Assign the ID of this incarnation of the replicated state, unless it has one. New chunk handles encode it."""

    incarnation: int


@m.message(0x080B)
class FenceWriters(m.Message, frozen=True, array_like=True):
    """Abandon the uncommitted chunks of uploads, so that they can never be committed. Reply: Done.

    This covers all chunks allocated so far to the uploads in `writers`, and chunks allocated before `horizon_ms` to any
    upload except those in `living`, which have been active since then.
    """

    writers: tuple[int, ...]
    horizon_ms: int = 0
    living: tuple[int, ...] = ()


@m.message(0x08F0)
class FenceStrays(m.Message, frozen=True, array_like=True):
    """Reject all later commits of chunks that were allocated before this incarnation of the state. Reply: Done."""


@m.message(0x0842)
class HoldFile(m.Message, frozen=True, array_like=True):
    """Hold a revision of a file until `until_ms` (dfs.master.state.old_formats.holds). Reply: Done."""

    inode: int
    version: int
    until_ms: int


@m.message(0x0872)
class StageBackup(m.Message, frozen=True, array_like=True):
    """Pin the chunks of a backup before any chunk server publishes it. The previous backup stays pinned."""

    backup: m.BackupFile
    allocated_max_ms: int


@m.message(0x0873)
class FinishBackup(m.Message, frozen=True, array_like=True):
    """Make the staged backup the newest, and unpin all earlier ones. Fails with `Conflict` if it is not staged."""

    backup: m.BackupFile
    allocated_max_ms: int


@m.message(0x0874)
class DropBackup(m.Message, frozen=True, array_like=True):
    """Unpin and retire the newest backup, because backups were disabled."""


@m.message(0x0875)
class PinExport(m.Message, frozen=True, array_like=True):
    """Keep the chunks that an export references."""

    pin: Pin


@m.message(0x0876)
class UnpinExports(m.Message, frozen=True, array_like=True):
    """Release the pins of exports that expire at or before `until_ms`."""

    until_ms: int


@m.message(0x0858)
class KeepNewerCopies(m.Message, frozen=True, array_like=True):
    """Record copies of the metadata that are newer than the restored state, unless they were given up. Reply: Done."""

    copies: tuple[m.NewerCopy, ...]
    examined: tuple[m.BackupFile, ...] = ()  # backups that do not count as newer merely because they were taken later


@m.message(0x0859)
class AcceptNewerCopies(m.Message, frozen=True, array_like=True):
    """Give up the newer copies of the metadata up to `time_ms`, including any that are found later. Reply: Done."""

    time_ms: int


@m.message(0x085A)
class DiscardBackups(m.Message, frozen=True, array_like=True):
    """Have backups deleted from the chunk servers. Fails with `Conflict` for the newest or the staged backup."""

    backups: tuple[m.BackupFile, ...]


@m.message(0x08D0)
class AddMark(m.Message, frozen=True, array_like=True):
    """Add a mark to the epoch with this ID, which begins a new epoch unless it is the current one. Reply: Done."""

    epoch: int


@m.message(0x08D1)
class RecordRollback(m.Message, frozen=True, array_like=True):
    """Record that chunk server `server` has a mark from `lost_ms` that the history lacks. Reply: Done.

    As after an import, the state starts a new incarnation, so that unknown chunks are foreign and are kept.
    """

    server: str
    lost_ms: int
    incarnation: int


@m.message(0x08D2)
class ClearRollback(m.Message, frozen=True, array_like=True):
    """Accept the current state: marks from before now no longer count as evidence of a rollback. Reply: Done."""


@m.message(0x08E0)
class SkipIdentifiers(m.Message, frozen=True, array_like=True):
    """Continue inode numbers, revisions and trash IDs at `floor`, or `step` further on if past it. Reply: Done.

    `floor` grows with the wall clock. `step` is random, for the case that a clock is or was wrong.
    """

    floor: int
    step: int


@m.message(0x0880)
class SetCalendar(m.Message, frozen=True, array_like=True):
    """Set the calendar time back to `time_ms` (dfs.master.state.handlers.calendar). Reply: ResetTimeReply."""

    time_ms: int


class InlineMove(Part, frozen=True, array_like=True, gc=False):
    """An inline chunk and the chunk servers that now store it."""

    handle: ChunkHandle
    servers: tuple[ServerId, ...]


@m.message(0x080D)
class MoveInline(m.Message, frozen=True, array_like=True):
    """Drop the inline data of chunks that have been written to chunk servers. Reply: Done.

    A chunk is skipped unless the chunk map still lists all of its `servers`. A replica lost in the meantime therefore
    does not count, and the command never overwrites a newer replica location.
    """

    moves: tuple[InlineMove, ...]


@m.message(0x0818)
class BeginTail(m.Message, frozen=True, array_like=True):
    """Make a chunk the open target of record appends to a file. Its servers have already created it. Reply: Done.

    `inode` and `version` must still be what the leader saw when it read the file's deduplication state, or the command
    fails with `Conflict`; 0 creates the file. `reserves` charges the chunk's maximum size to quotas. Older log entries
    lack this flag and must replay with their original outcome, because acknowledged records depend on it.
    """

    path: str
    inode: int
    version: int
    handle: ChunkHandle
    servers: tuple[ServerId, ...]  # head first
    size_max: int
    reserves: bool = False
    creator: tuple[int, int] | None = None  # UID and GID for a new file; None before LEVEL_ATTRIBUTES
    umask: int | None = None  # as in NewAttributes; None before LEVEL_PRIVATE_COPIES


@m.message(0x08F1)
class ReopenTail(m.Message, frozen=True, array_like=True):
    """Create the file `path`, with a fenced tail of a lost state as its open tail. Reply: Done.

    `servers` have at least `length` bytes of it. See dfs.master.files.sealing.lost_tails.
    """

    path: str
    handle: ChunkHandle
    servers: tuple[ServerId, ...]
    length: int


@m.message(0x0819)
class CommitTail(m.Message, frozen=True, array_like=True):
    """Add a sealed record-append chunk to its file, and store its clients' deduplication state. Reply: Done.

    `length` 0 means that nothing was appended, and no chunk is added.
    """

    path: str
    handle: ChunkHandle
    length: int
    crc: int
    servers: tuple[ServerId, ...]
    appenders: tuple[AppenderState, ...]
    closed: tuple[bytes, ...]
    written_ms: int = 0  # when the leader last saw the tail grow; 0 if unknown, and before LEVEL_INODES


@m.message(0x081A)
class ForgetAppenders(m.Message, frozen=True, array_like=True):
    """Drop the deduplication state of up to `limit` record-append clients that have been idle for `idle_ms`."""

    idle_ms: int
    limit: int


@m.message(0x0820)
class ExpireLocks(m.Message, frozen=True, array_like=True):
    """Age leases by `passed_ms`, then release the locks of up to `limit` clients idle for `idle_ms`. Reply: Done."""

    idle_ms: int
    passed_ms: int
    limit: int


@m.message(0x08C0)
class RevokeDelegations(m.Message, frozen=True, array_like=True):
    """Revoke `delegation` and fence `delegate`, unless it has returned the delegation. Reply: Done."""

    delegate: bytes
    delegation: m.Delegation


@m.message(0x08C1)
class RevokeDirectories(m.Message, frozen=True, array_like=True):
    """Revoke the directory delegations of `delegate`, if it still has any. Reply: Done."""

    delegate: bytes


@m.message(0x08C2)
class NarrowDirectories(m.Message, frozen=True, array_like=True):
    """Limit the delegations of `delegate` to these directories, and those that it creates. Reply: Done."""

    delegate: bytes
    inodes: tuple[int, ...]
    address: str  # of the mount, for operators


@m.message(0x0821)
class PinInodes(m.Message, frozen=True, array_like=True):
    """Renew the lease that all mounts share, and keep these deleted but open files until it ends. Reply: Done.

    With a `holder`, they also replace the files that are retained for that mount (dfs.master.state.tree.unlinked).
    """

    inodes: tuple[int, ...]
    holder: bytes = b""


class NewGroup(Part, frozen=True, array_like=True):
    """An erasure group: its data and parity chunks, the home of each, and the server that has verified the parity."""

    code: str
    members: tuple[ChunkHandle, ...]
    homes: tuple[ServerId, ...]
    verifier: ServerId


@m.message(0x0890)
class FormGroups(m.Message, frozen=True, array_like=True):
    """Atomically dissolve the erasure groups `replaced`, and create `groups` with the parity `chunks`. Reply: Done.

    Fails with `Conflict` if a chunk would survive fewer server losses than its files ask for. From feature level 5,
    `chunks` may also have data members, to which the compactor then repoints files.
    """

    groups: tuple[NewGroup, ...]
    chunks: tuple[NewChunk, ...]
    replaced: tuple[ChunkHandle, ...]


@m.message(0x0891)
class MoveHomes(m.Message, frozen=True, array_like=True):
    """Give members of erasure groups new homes. Reply: Done.

    A move is skipped if the server has no replica of the member, or is the home of another member of its group.
    """

    moves: tuple[tuple[ChunkHandle, ServerId], ...]


@m.message(0x0892)
class ExpandMembers(m.Message, frozen=True, array_like=True):
    """Start or cancel the return of members of erasure groups to their files' replication factor. Reply: Done."""

    handles: tuple[ChunkHandle, ...]
    is_expanding: bool


@m.message(0x0E08)
class ExpireVersions(m.Message, frozen=True, array_like=True):
    """Delete old file versions, unless they are locked or current by now, or `root` has other settings. Reply: Done."""

    root: str
    settings: m.VersioningSettings
    entries: tuple[m.DeletedVersion, ...]


@m.message(0x0877)
class AsKey(m.Message, frozen=True, array_like=True):
    """Apply the log entry `entry` on behalf of an access key, if the key is valid and authorized at that point.

    `is_trash_full` refuses a delete. Only leaders of release format 3 set it, at a key's limit of trash.
    `needs_consent` restricts compliance mode, because the leader has `compliance_consent` (feature level 7).
    """

    key_id: bytes
    generation: int
    secret_number: int
    entry: bytes
    is_trash_full: bool = False
    needs_consent: bool = False


def as_caller(caller: Caller, command: m.Message, *, needs_consent: bool = False) -> m.Message:
    """Return what the leader must propose so that `command` is applied with the rights of `caller`."""
    if caller.is_node:
        return command
    entry = encode_command(0, command)
    return AsKey(caller.key_id, caller.generation, caller.secret_number, entry, needs_consent=needs_consent)


class Envelope(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A log entry: the leader's wall-clock time at proposal, the type code and the encoded command."""

    now_ms: int
    type_code: int
    body: bytes


_ENCODER = msgspec.msgpack.Encoder()
_DECODER: msgspec.msgpack.Decoder[Envelope] = msgspec.msgpack.Decoder(Envelope)


def encode_command(now_ms: int, command: m.Message) -> bytes:
    """Encode a log entry; raise `ProtocolError` if it would not decode, because that would stop every master."""
    body = m.encode(command)
    if not isinstance(command, m.Mutation):  # a client's mutation was already decoded on receipt
        m.decode(command.type_code, body)
    return _ENCODER.encode(Envelope(now_ms, command.type_code, body))


def decode_command(data: bytes) -> tuple[int, m.Message]:
    """Decode a log entry into (now_ms, command); raise `VersionMismatch` unless all of it is understood.

    Only a newer release can have written such an entry: a leader decodes every command before proposing it, and each
    release knows the commands of all earlier ones. An entry that does not decode must therefore never be skipped.
    """
    try:
        envelope = _DECODER.decode(data)
        command = m.decode(envelope.type_code, envelope.body)
    except (ProtocolError, msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise VersionMismatch(f"cannot decode a command in the log ({error}); {UPGRADE}") from error
    refuse_unknown(envelope.body, m.encode(command), f"command {type(command).__name__} in the log")
    if isinstance(command, RaiseLevel) and command.level > LEVEL:
        raise VersionMismatch(f"the cluster was upgraded to feature level {command.level}; {UPGRADE}")
    return envelope.now_ms, command


UPGRADE: Final = f"upgrade this master, which supports feature levels up to {LEVEL}"


def refuse_unknown(data: bytes, known: bytes, what: str) -> None:
    """Raise `VersionMismatch` if `data` has a non-empty field that is missing from `known`, its re-encoded form."""
    if data != known and _has_extra_fields(msgspec.msgpack.decode(data), msgspec.msgpack.decode(known)):
        raise VersionMismatch(f"{what} has an unknown field; {UPGRADE}")


def _has_extra_fields(data: Any, known: Any) -> bool:
    if not isinstance(data, list) or not isinstance(known, list):
        return False
    return any(data[len(known) :]) or any(_has_extra_fields(*pair) for pair in zip(data, known, strict=False))
