"""Requests from a master to the leader, which may be the same master."""

from dfs.master.connections import Connections
from dfs.master.leadership import Leadership
from dfs.net.messages import Message
from dfs.runtime.clock import Deadline


async def call_leader(
    leadership: Leadership, connections: Connections, request: Message, deadline: Deadline
) -> Message:
    """Send one request over a new connection; raise `DfsError` if it fails or no leader is known."""
    name = leadership.status().leader
    leader = next((master for master in leadership.masters if master.name == name), None)
    if leader is None:
        raise leadership.refusal()
    return await connections.call(leader.address, request, deadline)
