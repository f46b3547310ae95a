"""Requests from a master to the leader, which may be the same master."""

from __future__ import annotations

from dfs.clock import Deadline
from dfs.master.connections import call_once
from dfs.master.leadership import Leadership
from dfs.net.messages import Message
from dfs.net.security.auth import ClusterKey


async def call_leader(leadership: Leadership, key: ClusterKey, request: Message, deadline: Deadline) -> Message:
    """Send one request over a new connection; raise `DfsError` if it fails or no leader is known."""
    name = leadership.status().leader
    leader = next((master for master in leadership.masters if master.name == name), None)
    if leader is None:
        raise leadership.refusal()
    return await call_once(leader.address, key, request, deadline)
