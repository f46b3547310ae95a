"""Which erasure codes the registered servers and their failure domains can hold."""

from __future__ import annotations

from collections.abc import Iterable

from dfs.erasure import Code
from dfs.protection import Layout


def domain_limit(sizes: Iterable[int], parity_count: int, width: int) -> int:
    """Return how many of a group's `width` members one failure domain may hold, given the number of servers in each.

    There is no limit if no placement survives the loss of a domain.
    """
    return parity_count if sum([min(size, parity_count) for size in sizes]) >= width else width


def why_unplaceable(code: Code, layout: Layout) -> str:
    """Return why these servers cannot hold a full group safely, or "" if they can."""
    sizes, kind = layout.domain_sizes, layout.topology.domain_kind
    if sum(sizes) < code.width:
        return (
            f"{code} needs {code.width} chunk servers, but the cluster has {sum(sizes)}; add servers, run one for "
            "each disk (dfs init --server-per-disk), or choose a smaller code"
        )
    if len(sizes) > 1 and domain_limit(sizes, code.parity_count, code.width) > code.parity_count:
        return (
            f"{code} survives the loss of a {kind} only if no {kind} holds more than {code.parity_count} of the "
            f"{code.width} chunks of a group, but the {kind}s have {', '.join(map(str, sorted(sizes, reverse=True)))} "
            f"servers; add servers in other {kind}s, or choose another code"
        )
    return ""
