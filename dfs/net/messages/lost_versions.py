"""The query by which a client learns that a version of a file did not survive a restore of the masters."""

from __future__ import annotations

from dfs.net.messages.base import Message, message


@message(0x0AC0)
class CheckVersion(Message, frozen=True, array_like=True):
    """Ask about a version that the masters have reported earlier. Needs feature level 4. Reply: VersionCheck."""

    version: int


@message(0x0AC1)
class VersionCheck(Message, frozen=True, array_like=True):
    """`is_lost`: a restore, an import or a rollback has discarded the state that issued the version."""

    is_lost: bool
