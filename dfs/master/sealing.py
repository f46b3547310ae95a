"""Choose the length at which a tail is sealed, and on which servers (docs/internals/record-append.md). Pure.

An acknowledgement requires every server of the chain, so each fenced server holds all acknowledged records, and no more
can be acknowledged. Any reported length is therefore safe; the rules here aim to keep as many replicas as possible.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dfs.net.messages import FenceTailReply


@dataclass(frozen=True, slots=True)
class SealPlan:
    """A plan to publish `length` bytes on `servers`, which are indexes into the fence replies."""

    length: int
    servers: tuple[int, ...]


def plan_seal(answers: Sequence[FenceTailReply]) -> SealPlan | None:
    """Return the seal plan, or None if no server replied and the caller must retry later.

    A published replica is immutable, so its length wins (the longest, if two leaders published on different servers).
    Otherwise use the minimum length among servers that did not restart, so that all of them keep their replica.
    Otherwise use the maximum among restarted servers, because a corrupt last round on one disk looks like a torn write.
    """
    published = [answer.published_length for answer in answers if answer.published_length >= 0]
    fresh = [answer.length for answer in answers if answer.is_fresh]
    if published:
        length = max(published)
    elif fresh:
        length = min(fresh)
    elif answers:
        length = max(answer.length for answer in answers)
    else:
        return None
    servers = tuple(
        index
        for index, answer in enumerate(answers)
        if (answer.published_length == length if answer.published_length >= 0 else answer.length >= length)
    )
    return SealPlan(length, servers)
