"""The check of a put before its data is transferred. It needs feature level 4."""

from __future__ import annotations

from dfs.net.messages.base import Message, message


@message(0x0B20)
class CheckPut(Message, frozen=True, array_like=True):
    """Fail as a CommitFile of `size` bytes with these fields would fail now, but change nothing. Reply: Done."""

    path: str
    root_depth: int
    size: int
    replication: int = 0  # 0 = the cluster default
    overwrite: bool = False
    version: int = 0
