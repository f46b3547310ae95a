"""The sets of servers on which erasure groups are placed. Pure.

With free placement, nearly every group of a large cluster has a shape of its own, which the leader must store and
assess. Few sets also make it less likely that a given combination of failed servers shares a group (Cidon et al.,
Copysets, USENIX ATC 2013). The sets are windows on hash rings, so a server that joins or leaves changes only a few.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from hashlib import blake2b
from math import comb
from typing import Final

from dfs.rules.ids import ServerId

RINGS: Final = 5  # sets per server
FREE_SETS_MAX: Final = 200  # a cluster with no more possible sets than this needs no restriction

type Placed = tuple[ServerId, str]  # a server and its domain


def is_restricted(server_count: int, width: int) -> bool:
    return comb(server_count, width) > FREE_SETS_MAX


@lru_cache(16)
def copysets(servers: tuple[Placed, ...], width: int, domain_max: int) -> list[frozenset[ServerId]]:
    """Return the sets of `width` servers with at most `domain_max` in one domain; none if placement is free."""
    rings = (sorted(servers, key=lambda it: _hash([it[0]], bytes([number]))) for number in range(RINGS))
    windows = (it for ring in rings for it in _windows(ring, width, domain_max))
    return list(dict.fromkeys(windows)) if is_restricted(len(servers), width) else []


def _windows(ring: Sequence[Placed], width: int, domain_max: int) -> Iterator[frozenset[ServerId]]:
    for start in range(len(ring)):
        found, domains = list[ServerId](), Counter[str]()
        for index in range(start - len(ring), start):
            server_id, domain = ring[index]
            if domains[domain] < domain_max:
                domains[domain] += 1
                found.append(server_id)
            if len(found) == width:
                yield frozenset(found)
                break


def replacement_rank(homes: Iterable[ServerId], server_id: ServerId) -> bytes:
    """Return a sort key for a new home. It is the same for all groups on `homes`, which therefore stay together."""
    return _hash(sorted(homes), server_id)


def _hash(server_ids: Iterable[ServerId], salt: bytes) -> bytes:
    return blake2b(b"".join((*server_ids, salt)), digest_size=8).digest()
