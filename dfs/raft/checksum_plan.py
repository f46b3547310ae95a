"""The rules for comparing state checksums: when the leader starts a round, and what the results mean."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

INTERVAL_S: Final = 900.0  # minimum time between two periodic rounds
CPU_SHARE_MAX: Final = 0.01  # of one core; a state whose checksum takes longer is compared less often


def interval_s(duration_s: float) -> float:
    """Return the time between two rounds, given how long the last checksum took."""
    return max(INTERVAL_S, duration_s / CPU_SHARE_MAX)


def outvoted_by(name: str, checksums: Mapping[str, str], voters: Collection[str]) -> list[str]:
    """Return the quorum of voters whose common checksum differs from that of master `name`; empty if there is none.

    `checksums` holds the results known for one log index. Only a quorum can exclude a master, so the masters that
    remain can always serve, and no two groups can exclude each other.
    """
    for checksum, count in Counter(checksums[voter] for voter in voters if voter in checksums).items():
        if 2 * count > len(voters) and checksum != checksums[name]:
            return sorted(voter for voter in voters if checksums.get(voter) == checksum)
    return []


def is_undecided(checksums: Mapping[str, str], voters: Collection[str]) -> bool:
    """Return whether the voters' checksums differ and no quorum has the same one."""
    counts = Counter(checksums[voter] for voter in voters if voter in checksums)
    return len(counts) > 1 and 2 * max(counts.values()) <= len(voters)
