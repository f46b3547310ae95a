"""Erasure codes, and the losses that a group of chunks survives (docs/internals/erasure.md). Pure."""

import re
from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Hashable, Iterable
from functools import lru_cache
from typing import Final, NamedTuple

from dfs.errors import InvalidArgument

DATA_COUNT_MIN: Final = 2
DATA_COUNT_MAX: Final = 8
PARITY_COUNT_MAX: Final = 3
AFTER_DEFAULT_S: Final = 86_400.0  # how long data stays replicated, unless its policy says otherwise
DESCRIPTION_SIZE_MAX: Final = 256 * 1024  # bytes by which a parity chunk may exceed the longest data member
UNREADABLE: Final = -1  # in place of a number of losses: too few members are left already


class Code(NamedTuple):
    """A Reed-Solomon code: up to `data_count` chunks share `parity_count` parity chunks."""

    data_count: int
    parity_count: int

    def __str__(self) -> str:
        return f"{self.data_count}+{self.parity_count}"

    @classmethod
    @lru_cache(64)  # all groups of a code share one object
    def parse(cls, text: str) -> Code:
        """Parse a code such as "4+2"; raise `InvalidArgument` unless it is supported."""
        found = re.fullmatch(r"([0-9]{1,3})\+([0-9]{1,3})", text)
        if found is None:
            raise InvalidArgument(f"invalid erasure code {text!r}; expected data+parity chunks, such as 4+2")
        return cls(int(found[1]), int(found[2])).checked()

    def checked(self) -> Code:
        if not (DATA_COUNT_MIN <= self.data_count <= DATA_COUNT_MAX and 1 <= self.parity_count <= PARITY_COUNT_MAX):
            raise InvalidArgument(
                f"unsupported erasure code {self}: a code has {DATA_COUNT_MIN} to {DATA_COUNT_MAX} data chunks and "
                f"1 to {PARITY_COUNT_MAX} parity chunks"
            )
        return self

    @property
    def width(self) -> int:
        """The number of servers that a full group needs."""
        return self.data_count + self.parity_count

    def covers(self, replication: int) -> bool:
        """Whether a group survives as many server losses as this many replicas."""
        return replication <= self.parity_count + 1


def losses_tolerated(domains: Iterable[Hashable], needed: int) -> int:
    """Return how many servers or domains a group can lose in the worst case, or `UNREADABLE`.

    `domains` has the server or the domain of each available member. `needed` is the number of data members.
    """
    counts = sorted(Counter(domains).values(), reverse=True)
    left, losses = sum(counts), UNREADABLE
    for count in counts:
        if left < needed:
            break
        left, losses = left - count, losses + 1
    return losses


def coded_capacity(code: Code, domains: Iterable[Collection[int]]) -> int:
    """Return how many bytes of data fit on servers of these sizes, given for each domain, if all of it is coded."""
    sizes = list(domains)
    domain_max = code.parity_count if len(sizes) > 1 else code.width

    def overflows(member_size: int) -> bool:
        """Every group has at most one member on a server, so none holds more than the size of one member of each."""
        held = [min(domain_max * member_size, sum([min(size, member_size) for size in domain])) for domain in sizes]
        return sum(held) < code.width * member_size

    return code.data_count * (bisect_left(range(sum(map(sum, sizes)) + 2), True, key=overflows) - 1)
