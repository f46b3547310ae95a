"""What masters say to each other about the Raft log, and how it is encoded.

A body is a msgpack array of messages, each a tagged array that is checked against its type.

How it grows: a message may get further fields at its end, with a default; older programs ignore them. A new kind of
message gets the next tag; programs from level 2 on skip tags that they do not know (those before refuse the link, so
nothing new is said to them: dfs.raft.link tells who knows what).
"""

from __future__ import annotations

import enum
import functools
import operator
from typing import Any, Final

import msgspec

from dfs.errors import ProtocolError
from dfs.feature_level import LEVEL_FIRST


class RaftMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Every message begins with the sender's current term."""

    term: int


class Append(RaftMessage, frozen=True, tag=1):
    """Entries (command, index, term) that follow the entry `previous_index`; empty to tell the commit index.

    `serial` counts what the leader sent to this follower; replies name it. `sum`: the leader's running checksum of the
    log from `sum_start` up to `previous_index` (dfs.raft.records); without a start there is none.
    """

    serial: int
    commit_index: int
    previous_index: int
    previous_term: int
    entries: list[tuple[bytes, int, int]]
    sum_start: int = 0
    sum: int = 0


class AppendPiece(RaftMessage, frozen=True, tag=2):
    """A piece of the leader's checkpoint `index`, for a follower that is behind the log."""

    serial: int
    commit_index: int
    index: int
    offset: int
    data: bytes
    is_last: bool


class AppendReply(RaftMessage, frozen=True, tag=3):
    """The follower holds, on disk, what is below `next_index`; or asks for it from there (`is_reset`)."""

    serial: int
    next_index: int
    is_reset: bool
    is_success: bool


class RequestVote(RaftMessage, frozen=True, tag=4):
    """`is_forced`: the leader itself asked for this election, so a live leader is no reason to refuse."""

    last_index: int
    last_term: int
    is_forced: bool


class Vote(RaftMessage, frozen=True, tag=5):
    """A vote in `term`, which is on the voter's disk."""


class PreVote(RaftMessage, frozen=True, tag=6):
    """Would you vote for me in `wanted_term`? Changes nothing at either side."""

    round: int
    wanted_term: int
    last_index: int
    last_term: int


class PreVoteReply(RaftMessage, frozen=True, tag=7):
    """Whether I would; an answer to the round that is named."""

    round: int
    is_granted: bool


class ReadRound(RaftMessage, frozen=True, tag=8):
    """Am I still your leader?"""

    round: int


class ReadRoundReply(RaftMessage, frozen=True, tag=9):
    """You are, as far as I know at this moment."""

    round: int


class StaleTerm(RaftMessage, frozen=True, tag=10):
    """You spoke in an older term than `term`."""


class TakeOver(RaftMessage, frozen=True, tag=11):
    """The leader hands over: start an election now."""


class Ping(RaftMessage, frozen=True, tag=12):
    """Nothing to say, but alive. The first words on a link, and of a master that has been silent."""

    level: int = LEVEL_FIRST  # the newest that the sender's program understands


class JoinQuery(RaftMessage, frozen=True, tag=13):
    """This master's disk is empty: what do you know? (dfs.raft.membership). `round` cannot be guessed."""

    round: int


class JoinReply(RaftMessage, frozen=True, tag=14):
    """`standing`: a `membership.PeerStatus`. `last_index`: the end of the log; what the sender says is on its disk.

    `has_log`: it holds entries, or has heard of a term: of no member only a copy does, or one that was joining.
    """

    round: int
    standing: int
    last_index: int
    last_term: int = 0
    has_log: bool = False


class AgeQuery(RaftMessage, frozen=True, tag=15):
    """A follower asks how far the log was committed at a moment after its question.

    It asks several times a second, so it also says which `level` the state on its disk has.
    """

    number: int
    level: int = LEVEL_FIRST


class AgeReply(RaftMessage, frozen=True, tag=16):
    """The leader proved, after `number` was asked, that it led; all that was acknowledged is in the log up to
    `commit_index`."""

    number: int
    commit_index: int


class Life(RaftMessage, frozen=True, tag=17):
    """The first word on a link: who speaks. `disk`: the id of its folder, which a copy or a new disk does not share.

    `generation`: how many disks this master has had, as far as it knows. `level`: the newest that its program
    understands. `masters`: generation and disk of the others, by name; an empty disk is not known. `run`: a number that
    each process draws at its start (0: an older program); `begun`: the term and the end of the log on its disk then.
    """

    last_index: int
    disk: str
    generation: int
    is_member: bool
    level: int
    masters: dict[str, tuple[int, str]]
    run: int = 0
    begun: tuple[int, int] = (0, 0)


class Refusal(enum.IntEnum):
    """Why a master is not spoken to."""

    OTHER = 0
    SET_BACK = 1  # its disk has forgotten what it said


class Refused(RaftMessage, frozen=True, tag=18):
    """The last word on a link: why there will be none before a person acts."""

    reason: int
    text: str


ABOUT_LEADERSHIP: Final = (ReadRound, ReadRoundReply)  # said for each lone read: they are to cost little
_KINDS: Final = RaftMessage.__subclasses__()
_ANY_KIND: Any = functools.reduce(operator.or_, _KINDS)
_ENCODER = msgspec.msgpack.Encoder()
_DECODER: msgspec.msgpack.Decoder[list[RaftMessage]] = msgspec.msgpack.Decoder(list[_ANY_KIND])
_ONE_DECODER: msgspec.msgpack.Decoder[RaftMessage] = msgspec.msgpack.Decoder(_ANY_KIND)
_RAW_DECODER: msgspec.msgpack.Decoder[list[msgspec.Raw]] = msgspec.msgpack.Decoder(list[msgspec.Raw])
_TAGS: Final = frozenset(kind.__struct_config__.tag for kind in _KINDS)


def encode_raft(message: RaftMessage) -> bytes:
    return _ENCODER.encode(message)


ALONE: Final = b"\xdd\0\0\0\x01"  # before one encoded message: the body of a frame that holds nothing else


def join_bodies(encoded: list[bytes]) -> bytes:
    """Return the body that holds these encoded messages: a msgpack array32."""
    return b"".join((b"\xdd", len(encoded).to_bytes(4, "big"), *encoded))


def decode_body(body: bytes) -> list[RaftMessage]:
    """Return the messages of a body, but those of kinds that only newer programs know; raise `ProtocolError`."""
    try:
        return _DECODER.decode(body)
    except msgspec.DecodeError as error:
        why = error
    try:
        return [_ONE_DECODER.decode(raw) for raw in _RAW_DECODER.decode(body) if not _is_newer(raw)]
    except msgspec.DecodeError:
        raise ProtocolError(f"a Raft message cannot be read ({why}); do all masters run the same version?") from None


def _is_newer(message: msgspec.Raw) -> bool:
    """Whether a message has a tag that this program does not know."""
    fields = _RAW_DECODER.decode(message)
    tag = msgspec.msgpack.decode(fields[0]) if fields else None
    return type(tag) is int and tag > 0 and tag not in _TAGS
