"""Resolves uncommitted changes that keep another client's later revision from becoming the base.

Usually the base simply follows such a revision. It cannot in the three situations below, and the revision is then
*ahead*. The file's `Content` calls these functions, which may ask the masters and commit. dfs.mount.commit defines the
terms.
"""

from contextlib import suppress

from dfs.errors import DfsError, QuotaExceeded
from dfs.mount.commit import machine, rules
from dfs.mount.commit.file_commit import Commit
from dfs.mount.commit.state import Phase
from dfs.mount.status import revision_of
from dfs.net.parts import FileStatus


def check_conflicts(commit: Commit, later: FileStatus) -> None:
    """Find out whether a later revision leaves alone the bytes that a failed commit still has to write.

    The first chunk of `cp a f` is stored, the second has failed, and another client then edits the first. The retry
    need not yield to that edit, so the base may follow it.
    """
    layers = commit.layers
    with layers.lock:
        base = layers.base
        yields = commit.yielding()
    if yields is None or yields.footprint is None or not rules.yields_to(commit.state, later, yields):
        return
    with suppress(DfsError):  # the next status or commit checks again
        if not commit.services.committer.has_conflict(commit.node.path, base, yields.footprint):
            with layers.lock:
                commit.report(machine.ConflictRuledOut(revision_of(later)))


def merge(commit: Commit, later: FileStatus) -> None:
    """Commit now if the file was emptied and written here, and another client has appended to it.

    With "new" written here and "log" appended there, the commit gives "newlog". No program on this mount may see "log"
    at offset 0 first.
    """
    if not _needs_merge(commit, later):
        return
    with commit.lock:
        if _needs_merge(commit, later) and not commit.run_quietly():
            with commit.layers.lock:
                commit.report(machine.MergeFailed())


def _needs_merge(commit: Commit, later: FileStatus) -> bool:
    with commit.layers.lock:
        if not rules.precedes_appends(commit.state, commit.layers):
            return False
        return not rules.yields_to(commit.state, later, commit.yielding())


def settle(commit: Commit) -> None:
    """Before a new change, finish a failed commit that keeps a later revision from becoming the base, or raise.

    `cp a f` has failed, another client has replaced `f`, and a program here now edits `f`. The edit must apply to the
    other client's file. If it joined the failed changes, it would go to the trash with them.
    """
    layers = commit.layers
    with layers.lock:
        ahead = layers.ahead
        if ahead is None:
            return
        is_superseded = rules.is_superseded(commit.state, layers, commit.yielding())
        if not is_superseded and not rules.hides_revision(commit.state, layers):
            return
    try:
        commit.run()
    except QuotaExceeded:
        # Any new change may proceed, because a program must be able to truncate a file that exceeds its quota. It is
        # refused only if a closed file's superseded changes are still waiting, because it would join them.
        if is_superseded and commit.state.phase is Phase.LATE:
            raise
    commit.update_base(ahead)  # if the commit was a repeat of an unanswered call, its result precedes `ahead`
