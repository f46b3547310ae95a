"""The rules for comparing state checksums: when the leader starts a round, and what the results mean."""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

INTERVAL_S: Final = 900.0  # minimum time between two periodic rounds
CPU_SHARE_MAX: Final = 0.01  # of one core; a state whose checksum takes longer is compared less often


def interval_s(duration_s: float) -> float:
    """Return the time between two rounds, given how long the last checksum took."""
    return max(INTERVAL_S, duration_s / CPU_SHARE_MAX)


def outvoted_by(
    name: str, checksums: Mapping[str, str], voters: Collection[str], unconfirmed: Collection[str] = ()
) -> list[str]:
    """Return the quorum of voters whose common checksum differs from that of master `name`; empty if there is none.

    `checksums` holds the results known for one log index. Only a quorum can exclude a master, so the masters that
    remain can always serve, and no two groups can exclude each other. The `unconfirmed` masters have copied their
    state from another master, with any corruption in it, so they do not count towards a quorum.
    """
    quorum = _quorum(checksums, voters, unconfirmed)
    return quorum if quorum and checksums[quorum[0]] != checksums[name] else []


def is_undecided(checksums: Mapping[str, str], voters: Collection[str], unconfirmed: Collection[str] = ()) -> bool:
    """Return whether the voters' checksums differ and no quorum has the same one."""
    found = {checksums[voter] for voter in voters if voter in checksums}
    return len(found) > 1 and not _quorum(checksums, voters, unconfirmed)


def is_confirmed(
    name: str, checksums: Mapping[str, str], voters: Collection[str], unconfirmed: Collection[str]
) -> bool:
    """Return whether master `name` has the same checksum as a quorum, or as all voters."""
    return all(checksums.get(it) == checksums[name] for it in _quorum(checksums, voters, unconfirmed) or voters)


def _quorum(checksums: Mapping[str, str], voters: Collection[str], unconfirmed: Collection[str]) -> list[str]:
    counted = {voter: checksums[voter] for voter in voters if voter in checksums and voter not in unconfirmed}
    for checksum, count in Counter(counted.values()).items():
        if 2 * count > len(voters):
            return sorted(voter for voter, own in counted.items() if own == checksum)
    return []
