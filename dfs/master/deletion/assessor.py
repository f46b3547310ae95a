"""Compute the leader's trust in its state from the history marks and the search for newer copies."""

from typing import Final

from dfs.master.component import Component
from dfs.master.deletion.newer_copies import NewerCopies
from dfs.master.deletion.rollback import RollbackGuard
from dfs.master.deletion.trust import NO_DOUBT, Doubt, Trust
from dfs.net import messages as m

ADVICE: Final = "see `dfs admin recover`, or give it up with `dfs admin accept-rollback`"
NODES_PENDING: Final = (
    "the leader has not yet heard from every master and chunk server, and one may know of a newer copy of the "
    "metadata; start the stopped nodes and try again"
)


class TrustAssessor:
    """The only source of `Trust`. Do not keep its result across an `await`."""

    def __init__(self, history: RollbackGuard, newer: NewerCopies) -> None:
        self._history, self._newer = history, newer

    def component(self) -> Component:
        return Component(
            handlers={m.ListNewerCopies: self._newer.list_requested, m.AcceptRollback: self._newer.accept},
            tasks=[self._history],
            on_applied=self._history.record_change,
            on_leadership=self._reset,
        )

    def _reset(self) -> None:
        self._history.reset()
        self._newer.reset()

    def current(self) -> Trust:
        trust, history, newer = NO_DOUBT, self._history, self._newer
        if history.rollback is not None:
            reason = f"the masters went back in time, and their newer state may still exist; {ADVICE}"
            trust = trust.doubting(Doubt.ROLLBACK, reason)
        if not history.has_checked_marks:
            trust = trust.doubting(Doubt.MARKS_UNCHECKED, NODES_PENDING)
        if copies := newer.copies:
            reason = f"a copy of the metadata is newer than the restored state ({copies[0].description}); {ADVICE}"
            trust = trust.doubting(Doubt.NEWER_COPY, reason)
        if names := newer.excluded_masters:
            reason = f"master {min(names)} holds another state, which may be newer; run `dfs admin recover`"
            trust = trust.doubting(Doubt.OTHER_STATE, reason)
        if newer.is_searching:
            trust = trust.doubting(Doubt.SEARCHING, NODES_PENDING)
        return trust
