"""Decide whether a chunk server may delete one copy of some bytes. Pure.

A deletion needs one of two proofs. *Unreferenced:* no kept copy of the metadata can refer to the bytes. *Redundant:*
enough reliable servers have them, and one verifies its replica first. Every other decision names why the copy stays.
"""

import enum
from typing import NamedTuple

from dfs.master.deletion.trust import Trust
from dfs.master.servers.chunk_report import Verdict


class Form(enum.Enum):
    """How a server stores the bytes."""

    REPLICA = enum.auto()
    DAMAGED = enum.auto()  # in the quarantine
    TAIL = enum.auto()  # a record-append chunk
    BACKUP = enum.auto()  # a metadata backup: `Verdict.GARBAGE` once retention has discarded it, else `Verdict.KEEP`


class Membership(enum.Enum):
    """The state of a chunk's erasure group."""

    NONE = enum.auto()
    PROTECTED = enum.auto()  # the group is in the newest backup, and all its homes are reliable and well placed
    UNPROTECTED = enum.auto()


class Decision(enum.Enum):
    DELETE = "no kept copy of the metadata refers to it"
    VERIFY_OWN = "its server has a replica of the chunk, and verifies that first"
    VERIFY_OTHER = "enough other servers have the chunk, and one of them verifies its replica first"

    UNTRUSTED = "the masters' state may be wrong"
    IN_USE = "a file uses it, a client may still read it, or a writer may still commit it"
    STRAY = "it belongs to another state of the masters"
    RECORDS = "it may hold acknowledged records that are in no file"
    PINNED = "a backup, an export or a newer copy of the metadata may refer to it"
    TOO_FEW = "too few reliable servers have the chunk"

    @property
    def deletes(self) -> bool:
        return self in (Decision.DELETE, Decision.VERIFY_OWN, Decision.VERIFY_OTHER)


class Facts(NamedTuple):
    """What the leader knows about one copy on one server. No field has a default."""

    form: Form
    verdict: Verdict  # how the copy relates to the current state
    trust: Trust
    is_pinned: bool  # another kept copy of the metadata may refer to the chunk
    is_released: bool  # its grace period has ended, and it can no longer be committed
    is_mass_orphan: bool  # its server holds, or may hold, so many orphans that metadata may have been lost
    reliable_count: int  # the other reliable servers with a registered replica
    goal: int
    membership: Membership
    adds_domain: bool  # only with this copy do the reliable servers keep the promise to survive a failure domain
    has_consent: bool  # an administrator has asked for the deletion of strays
    may_hold_records: bool  # for a stray: it is a tail that has not been found to lack acknowledged records


def decide(it: Facts) -> Decision:
    """Return whether a copy may be deleted, and why."""
    if it.trust.is_unknown:
        return Decision.UNTRUSTED
    if it.verdict is Verdict.YOUNG:
        return Decision.IN_USE
    if is_stray(it.verdict, is_mass_orphan=it.is_mass_orphan):
        return _decide_stray(it)
    if it.verdict in (Verdict.GARBAGE, Verdict.ORPHAN, Verdict.GIVEN_UP):
        return _decide_unreferenced(it)
    return _decide_redundant(it)


def is_stray(verdict: Verdict, *, is_mass_orphan: bool) -> bool:
    return verdict is Verdict.FOREIGN or (verdict is Verdict.ORPHAN and is_mass_orphan)


def is_redundant(it: Facts) -> bool:
    """Return whether a chunk of the current state has all the protection that it should have without this copy.

    A mismatched replica protects nothing, and keeps its server from storing a valid one, so one valid replica suffices.
    """
    if it.verdict is Verdict.STALE:
        return it.reliable_count >= 1
    if it.membership is not Membership.NONE and not (it.membership is Membership.PROTECTED and it.trust.is_settled):
        return False  # a newer copy of the metadata may not know the parity
    return it.reliable_count >= it.goal and not it.adds_domain


def _decide_stray(it: Facts) -> Decision:
    if not it.has_consent:
        return Decision.STRAY
    if it.trust.doubts:
        return Decision.UNTRUSTED
    return Decision.RECORDS if it.may_hold_records else _decide_unreferenced(it)


def _decide_unreferenced(it: Facts) -> Decision:
    if it.is_pinned:
        return Decision.PINNED
    return Decision.DELETE if it.is_released else Decision.IN_USE


def _decide_redundant(it: Facts) -> Decision:
    if it.form in (Form.REPLICA, Form.BACKUP) and it.verdict is not Verdict.STALE:
        if it.verdict is Verdict.KEEP or not it.is_released:
            return Decision.IN_USE
    elif it.is_pinned:
        return Decision.PINNED  # a newer state may have sealed the chunk at another length, which only this copy has
    if it.verdict is Verdict.KEEP:
        return Decision.VERIFY_OWN
    return Decision.VERIFY_OTHER if is_redundant(it) else Decision.TOO_FEW
