"""Choose the final length of a record-append chunk (a *tail*), and the servers that keep it as a replica. Pure.

The leader first fences the chunk's servers: each stops accepting records and reports its length. A record is
acknowledged only when every server has it, so each fenced server holds every record that can be acknowledged.
Any reported length is therefore safe; the rules here aim to keep as many replicas as possible. See
docs/internals/record-append.md.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from dfs.net.messages import FenceTailReply


@dataclass(frozen=True, slots=True)
class SealPlan:
    """The final `length` of a record-append chunk, and the `servers` that keep it, as indexes into their replies."""

    length: int
    servers: tuple[int, ...]


def plan_seal(answers: Sequence[FenceTailReply]) -> SealPlan | None:
    """Choose the final length of a record-append chunk from its servers' replies; return None if there are none.

    If a server has already sealed its replica, that length is used, because a sealed replica is immutable (the longest,
    if two leaders sealed on different servers). Otherwise use the minimum length among servers that did not restart, so
    that all of them keep their replica. Otherwise use the maximum among restarted servers, because one of them may have
    mistaken a corrupt last batch of records for a torn write and truncated it.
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
