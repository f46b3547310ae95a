"""The lines about erasure coding in `dfs status` and `dfs admin report`."""

from collections.abc import Iterator

from dfs.net.messages import ErasureStatus
from dfs.rules.erasure import UNREADABLE
from dfs.rules.formatting import count_text, size_text
from dfs.rules.protection import Losses, Topology


def erasure_lines(status: ErasureStatus, topology: Topology) -> Iterator[str]:
    """Yield the space that coding saves and the losses that the data survives; nothing if it is not in use."""
    if not (status.is_assessed and (status.policy_count or status.stored_size)):
        return
    parts = ["no data is coded"]
    if status.coded_size:
        saved = f"{size_text(status.saved_size)} saved" if status.saved_size > 0 else "no space saved at present"
        parts = [f"{size_text(status.coded_size)} stored in {size_text(status.stored_size)}, {saved}"]
    if status.held_size:
        parts.append(f"{size_text(status.held_size)} of deleted data held back")
    if status.pending_size:
        parts.append(f"{size_text(status.pending_size)} to convert")
    yield f"erasure coding: {'; '.join(parts)}"
    for group in status.groups:
        survival = Losses(group.server_losses, group.rack_losses).text(topology)
        if group.server_losses == UNREADABLE:
            survival += "; only the chunks on live servers are readable"
        groups = count_text(group.count, "group")
        yield f"erasure coding: {size_text(group.size)} in {groups} of {group.code} {survival}"
