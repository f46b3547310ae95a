"""The stored form of what a history records besides file versions: the value of `PAST_XATTR`.

A directory of a history has the *timeline* of its name, a bounded list of spans. Any other entry has a `NameOrigin`.
A mirror receives both from another cluster, so a malformed value counts as unknown.
"""

from collections.abc import Sequence
from itertools import takewhile
from typing import Final

import msgspec

from dfs.net.attributes import Attributes, with_xattr
from dfs.net.messages import PastKind
from dfs.net.stamps import PAST_XATTR

OPEN_US: Final = (1 << 63) - 1  # the end of a span that still lasts
GAPS_MAX = 32  # LOST or UNRECORDED spans of one timeline; the oldest are merged
TIMELINE_SIZE_MAX = 12 * 1024  # bytes, which hold about 300 directories or links that had one name


class Span(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a name had from `since_us` until before `until_us`. The fields are those of `PastRecord`."""

    kind: PastKind
    since_us: int
    until_us: int
    path: str = ""  # "" or with a leading slash: below the timeline's name, or if MOVED below the root
    stamp_us: int = 0
    entry: tuple[int, int, int, bytes, tuple[tuple[str, bytes], ...]] | None = None  # mode, UID, GID, link, xattrs

    def covers(self, time_us: int) -> bool:
        return self.since_us <= time_us < self.until_us


class NameOrigin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How an entry came to its name."""

    since_us: int = 0  # when a directory, symbolic link or special file arrived; 0 if that was not recorded
    moved: Span | None = None  # the former name of a file, if that has kept no version of it
    draft: bytes = b""  # the digest of the `CallId.draft` that may change this content without keeping it
    is_rewritten: bool = False  # that draft has started from an empty file, or has cut off the old end


NO_ORIGIN: Final = NameOrigin()
ALL_UNRECORDED: Final = Span(PastKind.UNRECORDED, 0, OPEN_US)
_ORIGIN: Final = msgspec.msgpack.Decoder(NameOrigin)
_TIMELINE: Final = msgspec.msgpack.Decoder(list[Span])


def origin_in(attributes: Attributes) -> NameOrigin:
    try:
        return _ORIGIN.decode(value) if (value := dict(attributes.xattrs).get(PAST_XATTR)) else NO_ORIGIN
    except msgspec.MsgspecError, UnicodeDecodeError:
        return NO_ORIGIN


def with_origin(attributes: Attributes, origin: NameOrigin) -> Attributes:
    return with_xattr(attributes, PAST_XATTR, None if origin == NO_ORIGIN else msgspec.msgpack.encode(origin))


def timeline_in(attributes: Attributes) -> list[Span]:
    try:
        return _TIMELINE.decode(value) if (value := dict(attributes.xattrs).get(PAST_XATTR)) else []
    except msgspec.MsgspecError, UnicodeDecodeError:
        return [ALL_UNRECORDED]


def unrecorded_in(history: Attributes) -> list[Span]:
    """Return the periods that the history of a root does not cover, oldest first. The first begins at 0."""
    return [it for it in timeline_in(history) if it.kind is PastKind.UNRECORDED] or [ALL_UNRECORDED]


def with_timeline(attributes: Attributes, spans: Sequence[Span]) -> Attributes:
    """Store a timeline. To fit the limits, its oldest spans become less precise, but never wrong."""
    kept = sorted(spans, key=lambda it: it.until_us)
    for kind in (PastKind.LOST, PastKind.UNRECORDED) if len(kept) > GAPS_MAX else ():
        if len(gaps := [it for it in kept if it.kind is kind]) > GAPS_MAX:
            kept = _merging(kept, gaps[:2], kind)
    while len(value := msgspec.msgpack.encode(kept)) > TIMELINE_SIZE_MAX:
        if len(oldest := [it for it in kept if it.kind is not PastKind.UNRECORDED][:2]) < 2:
            break
        kept = _merging(kept, oldest, PastKind.LOST)
    return with_xattr(attributes, PAST_XATTR, value)


def _merging(spans: Sequence[Span], pair: Sequence[Span], kind: PastKind) -> list[Span]:
    return [merged(pair, kind), *(it for it in spans if it is not pair[0] and it is not pair[1])]


def merged(spans: Sequence[Span], kind: PastKind, above: str = "") -> Span:
    """Return one gap that covers the times and paths of all spans. Its path begins with `above`."""
    levels = zip(*(it.path.split("/") for it in spans), strict=False)
    common = "/".join(names[0] for names in takewhile(lambda names: len(set(names)) == 1, levels))
    since_us, until_us = min(it.since_us for it in spans), max(it.until_us for it in spans)
    return Span(kind, since_us, until_us, above + common, spans[0].stamp_us if len(spans) == 1 else 0)
