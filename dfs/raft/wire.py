"""The Raft messages that masters exchange, and their encoding.

A frame body is a msgpack array of messages. Each message is a tagged array, validated against its type.

Compatibility: a message may gain trailing fields with defaults, which older versions ignore. A new message type takes
the next tag. Unknown tags are skipped.
"""

import enum
import functools
import operator
from typing import Any, Final

import msgspec

from dfs.errors import ProtocolError
from dfs.raft.configuration import Configuration


class RaftMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base of all messages. The first field is the sender's current term."""

    term: int


class Append(RaftMessage, frozen=True, tag=1):
    """AppendEntries: the (command, index, term) entries that follow `previous_index`, or none for a heartbeat.

    `serial` numbers the leader's messages to this follower, and replies echo it. `sum` is the leader's running log
    checksum from `sum_start` to `previous_index` (see dfs.raft.storage.records); a `sum_start` of 0 means no checksum.
    """

    serial: int
    commit_index: int
    previous_index: int
    previous_term: int
    entries: list[tuple[bytes, int, int]]
    sum_start: int = 0
    sum: int = 0


class AppendPiece(RaftMessage, frozen=True, tag=2):
    """InstallSnapshot: a piece of the checkpoint at `index`, for a follower that needs compacted entries."""

    serial: int
    commit_index: int
    index: int
    offset: int
    data: bytes
    is_last: bool


class AppendReply(RaftMessage, frozen=True, tag=3):
    """A follower's reply to AppendEntries.

    Either all entries below `next_index` are on its disk or, with `is_reset`, the leader must resend from there.
    """

    serial: int
    next_index: int
    is_reset: bool
    is_success: bool


class RequestVote(RaftMessage, frozen=True, tag=4):
    """A vote request. `is_forced` marks a leadership transfer, so voters grant it despite a live leader."""

    last_index: int
    last_term: int
    is_forced: bool


class Vote(RaftMessage, frozen=True, tag=5):
    """A granted vote in `term`, sent only after it is on the voter's disk."""


class PreVote(RaftMessage, frozen=True, tag=6):
    """A query whether the recipient would grant a vote in `wanted_term`. It changes no state on either side."""

    round: int
    wanted_term: int
    last_index: int
    last_term: int


class PreVoteReply(RaftMessage, frozen=True, tag=7):
    """The reply to the `PreVote` with the same round number."""

    round: int
    is_granted: bool


class ReadRound(RaftMessage, frozen=True, tag=8):
    """A ReadIndex request: the leader asks a follower to confirm its leadership."""

    round: int


class ReadRoundReply(RaftMessage, frozen=True, tag=9):
    """A follower's confirmation that it knows no term higher than the leader's."""

    round: int


class StaleTerm(RaftMessage, frozen=True, tag=10):
    """The reply to a message with an outdated term; `term` is the current one."""


class TakeOver(RaftMessage, frozen=True, tag=11):
    """TimeoutNow: the leader asks the recipient to start an election immediately."""


class Ping(RaftMessage, frozen=True, tag=12):
    """A keepalive, sent on an idle connection."""

    level: int = 1  # unused


class JoinQuery(RaftMessage, frozen=True, tag=13):
    """A request for the recipient's Raft status, from a master that may not vote yet (dfs.raft.membership).

    `round` matches replies to the request, and starts at a random value.
    """

    round: int


class JoinReply(RaftMessage, frozen=True, tag=14):
    """The reply to a `JoinQuery`, sent only after the state it reports is on disk.

    `standing` is a `membership.PeerStatus`, and `last_index` the end of the log. `has_log` means that the sender holds
    entries, which for a master that may not vote implies a copied data directory or an interrupted join.
    """

    round: int
    standing: int
    last_index: int
    last_term: int = 0
    has_log: bool = False


class AgeQuery(RaftMessage, frozen=True, tag=15):
    """A follower's request for a commit index confirmed after the request, to bound the staleness of its state.

    It is sent several times a second, so it also reports the feature `level` of the state on the follower's disk,
    and the follower's fitness to lead (dfs.raft.fitness).
    """

    number: int
    level: int = 1
    worst_sync_ms: int = -1
    usual_sync_ms: int = 0
    stranded_count: int = 0
    campaigns_last: bool = False
    has_bad_link: bool = False


class AgeReply(RaftMessage, frozen=True, tag=16):
    """The reply to a follower's commit index query (`AgeQuery`) with the same `number`.

    All changes acknowledged before the query are at or below `commit_index`. `is_limping` asks the follower to campaign
    last.
    """

    number: int
    commit_index: int
    is_limping: bool = False


class Origin(msgspec.Struct, frozen=True):
    """The restored or imported state that a cluster began with (dfs.raft.storage.origin).

    `digest` depends only on that state, `time_ms` is its clock, and `index` its log index. `source` is a text such as
    "backup ID". `disks` holds the ID of the data directory that each master was restored into, as far as is known; it
    tells two restores of the same state apart.
    """

    digest: str
    time_ms: int
    source: str
    index: int
    disks: dict[str, str] = {}


class Introduction(RaftMessage, frozen=True, tag=17):
    """The first message on a connection, which identifies the sender's process and disk.

    `disk` is the ID of its data directory; a copy or a new disk gets a different one. `generation` counts the disks
    that this master is known to have had. `level` is the highest feature level it supports. `masters` maps the other
    masters to (generation, disk ID), with an empty ID if unknown. `run` is a random number generated at process start,
    and `begun` the (term, last log index) found on disk at that time. `configuration` is the
    latest one in its log, once the membership has been changed. `origin` is None unless it has recorded one.
    """

    last_index: int
    disk: str
    generation: int
    is_member: bool
    level: int
    masters: dict[str, tuple[int, str]]
    run: int = 0
    begun: tuple[int, int] = (0, 0)
    configuration: Configuration | None = None
    origin: Origin | None = None

    @property
    def version(self) -> int:
        return 0 if self.configuration is None else self.configuration.version


class Refusal(enum.IntEnum):
    """The reason why a master's connection is rejected."""

    OTHER = 0
    SET_BACK = 1  # its disk was rolled back and has lost acknowledged state
    REMOVED = 2  # it is not in the committed configuration


class Refused(RaftMessage, frozen=True, tag=18):
    """The last message on a rejected connection, with a reason that an operator must resolve."""

    reason: int
    text: str
    configuration: Configuration | None = None  # the sender's committed one, with `Refusal.REMOVED`


class JoinConfiguration(RaftMessage, frozen=True, tag=19):
    """The sender's configurations, sent before the `JoinReply` to the same `round` once the membership has changed."""

    round: int
    committed: Configuration
    latest: Configuration


class OriginUpdate(RaftMessage, frozen=True, tag=20):
    """A voting master's origin, sent whenever it has learned of more restored disks."""

    origin: Origin


class StateChecksum(RaftMessage, frozen=True, tag=21):
    """The checksum of the sender's state at log index `index`. `level` is the highest feature level it supports.

    `is_unconfirmed` means that the sender got its state from a leader's checkpoint, and no earlier round confirmed it.
    """

    index: int
    checksum: str
    level: int
    is_unconfirmed: bool = False


READ_INDEX_MESSAGES: Final = (ReadRound, ReadRoundReply)  # sent for every unbatched read, so they get a fast path
_KINDS: Final = RaftMessage.__subclasses__()
_ANY_KIND: Any = functools.reduce(operator.or_, _KINDS)
_ENCODER = msgspec.msgpack.Encoder()
_DECODER: msgspec.msgpack.Decoder[list[RaftMessage]] = msgspec.msgpack.Decoder(list[_ANY_KIND])
_ONE_DECODER: msgspec.msgpack.Decoder[RaftMessage] = msgspec.msgpack.Decoder(_ANY_KIND)
_RAW_DECODER: msgspec.msgpack.Decoder[list[msgspec.Raw]] = msgspec.msgpack.Decoder(list[msgspec.Raw])
_TAGS: Final = frozenset(kind.__struct_config__.tag for kind in _KINDS)


def encode_raft(message: RaftMessage) -> bytes:
    return _ENCODER.encode(message)


SINGLE_MESSAGE_HEADER: Final = b"\xdd\0\0\0\x01"  # msgpack array header for a body with exactly one message


def join_bodies(encoded: list[bytes]) -> bytes:
    """Return a frame body (a msgpack array32) that holds the encoded messages."""
    return b"".join((b"\xdd", len(encoded).to_bytes(4, "big"), *encoded))


def decode_body(body: bytes) -> list[RaftMessage]:
    """Decode a frame body, skipping message types from newer versions; raise `ProtocolError` if it is malformed."""
    try:
        return _DECODER.decode(body)
    except msgspec.DecodeError as error:
        why = error
    try:
        return [_ONE_DECODER.decode(raw) for raw in _RAW_DECODER.decode(body) if not _is_newer(raw)]
    except msgspec.DecodeError:
        raise ProtocolError(f"cannot decode a Raft message ({why}); do all masters run the same version?") from None


def _is_newer(message: msgspec.Raw) -> bool:
    """Return whether a message has a tag that this version does not know."""
    fields = _RAW_DECODER.decode(message)
    tag = msgspec.msgpack.decode(fields[0]) if fields else None
    return type(tag) is int and tag > 0 and tag not in _TAGS
