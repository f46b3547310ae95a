"""`promote`: end a mirror, so that its directory can take the place of the source.

An unfinished pull leaves a mixture of two snapshots in the directory, and a snapshot of that mixture, `PULL_PROGRESS`.
The promotion then restores the state before that pull.

That pull may have been a *repair*, which replaces the mirror's damaged files. The rollback brings those back, so the
files that were already repaired are kept in a snapshot.
"""

from dataclasses import dataclass, replace

from dfs.client import DfsClient
from dfs.client.api.snapshots import name_for_now
from dfs.errors import HasSnapshots
from dfs.mirror.history import History
from dfs.mirror.site import Site
from dfs.net import messages as m
from dfs.paths import AnyPath, shown
from dfs.rules.formatting import shell_quote


@dataclass(frozen=True, slots=True)
class Promotion:
    """The result of `promote`.

    If `snapshot` and `rolled_back_to` are both empty, the directory has only what an unfinished pull has copied.
    """

    snapshot: str  # the last one that was pulled
    taken_ms: int  # when the source took it
    rolled_back_to: str = ""  # the snapshot with the state before an unfinished pull, or ""
    saved: str = ""  # a new snapshot with the local changes or the repaired files that the rollback reverted, or ""
    missing_count: int = 0  # the entries that `snapshot` lacks
    missing: tuple[str, ...] = ()  # the first of their paths
    # A snapshot that was pulled earlier than `snapshot`, but taken later: the source has since removed it, and the
    # mirror has gone back to an older one. The user may prefer to restore it.
    newer: str = ""
    is_suspect: bool = False  # damage was found, and its repair has not finished


def promote(target: DfsClient, directory: AnyPath) -> Promotion:
    """Stop all pulls into a mirror, and roll back an unfinished one. Later pulls need `force`.

    If a user has restored one of the mirror's snapshots since the unfinished pull, that state is kept instead. The
    source is not contacted. Raise `NotFound` if the directory is not a mirror. The call can be repeated.
    """
    site = Site(target, directory, role="target")
    reply = site.core.change(lambda call: m.SetMirror(call, site.directory, promote=True), m.ListMirrorsReply)
    (status,) = reply.entries
    history = site.history()
    promotion = Promotion(
        snapshot=status.snapshot,
        taken_ms=status.taken_ms,
        missing_count=status.missing_count,
        missing=tuple(entry.path for entry in status.missing),
        newer=history.newer_than(status.snapshot),
        is_suspect=history.is_suspect,
    )
    previous = _state_before_pull(history) or status.snapshot
    if not status.is_incomplete or not previous:
        return promotion
    rolled_back_to, saved = _roll_back(site, history, previous)
    return replace(promotion, rolled_back_to=rolled_back_to, saved=saved)


def _state_before_pull(history: History) -> str:
    """Return the snapshot that the last pull has recorded as the state before it, or "" if that no longer exists.

    That is usually the last pulled snapshot. If the mirror had local changes, it is the snapshot that has saved them.
    """
    origin = history.origin
    names = {snapshot.status.name for snapshot in history.snapshots}
    return origin.previous if origin is not None and origin.previous in names else ""


def _roll_back(site: Site, history: History, previous: str) -> tuple[str, str]:
    """Revert an unfinished pull to the snapshot `previous`, and return `Promotion.rolled_back_to` and `saved`.

    The restore first saves the directory in a new snapshot, which stays only if it has something that no other has.
    If a user has already restored a snapshot, the same steps run with that one, and the restore changes no content.
    """
    snapshots = site.client.snapshots
    restored_by_user = _restored_snapshot(site, history, previous)
    rolled_back_to = restored_by_user or previous
    saved = history.free_name(name_for_now(m.LOCAL_CHANGES))
    try:
        snapshots.restore(site.directory, rolled_back_to, safety_name=saved)
    except HasSnapshots:
        raise HasSnapshots(
            f"{shown(site.directory)} is promoted, but its unfinished pull cannot be rolled back while subdirectories "
            "have snapshots; remove those and promote again, or use a copy: "
            f"dfs cp -r {shell_quote(site.path(rolled_back_to))} NEW_DIRECTORY"
        ) from None

    may_have_repaired_files = history.is_suspect and site.has_rewritten(rolled_back_to, saved)
    if may_have_repaired_files:
        is_worth_keeping = True  # they may be the only intact copies
    elif restored_by_user:
        is_worth_keeping = False  # it equals that snapshot
    else:
        is_worth_keeping = site.differs(m.PULL_PROGRESS, saved)  # it has local changes
    if not is_worth_keeping:
        snapshots.remove(site.directory, saved)
        saved = ""
    snapshots.remove(site.directory, m.PULL_PROGRESS)
    return rolled_back_to, saved


def _restored_snapshot(site: Site, history: History, previous: str) -> str:
    """Return the snapshot that a user has restored since the unfinished pull, or "".

    This is inferred from the contents: the directory no longer equals `PULL_PROGRESS`, but equals another snapshot.
    """
    if site.is_copy_of(m.PULL_PROGRESS):
        return ""
    by_age = sorted(history.snapshots, key=lambda snapshot: snapshot.status.created_ms)
    names = [snapshot.status.name for snapshot in by_age if snapshot.status.name != m.PULL_PROGRESS]
    return next(filter(site.is_copy_of, [previous, *names]), "")
