"""`promote`: end a mirror, so that its directory can take the place of the source."""

from __future__ import annotations

from dataclasses import dataclass

from dfs.client import DfsClient
from dfs.client.snapshots import name_for_now
from dfs.mirror.site import Site
from dfs.net import messages as m
from dfs.paths import AnyPath


@dataclass(frozen=True, slots=True)
class Promotion:
    """The result of `promote`. Without a `snapshot`, no pull was ever finished, and the directory is incomplete."""

    snapshot: str  # the last one that was pulled
    taken_ms: int  # when the source took it
    is_rolled_back: bool = False
    saved: str = ""  # a new snapshot with the local changes that the rollback reverted, or ""


def promote(target: DfsClient, directory: AnyPath) -> Promotion:
    """Stop all pulls into a mirror, and roll back an unfinished one. Later pulls need `force`.

    The source is not contacted. Raise `NotFound` if the directory is not a mirror. The call can be repeated.
    """
    site, snapshots = Site(target, directory, "target"), target.snapshots
    (status,) = site.core.change(
        lambda call: m.SetMirror(call, site.directory, promote=True), m.ListMirrorsReply
    ).entries
    if not status.is_incomplete or not status.snapshot:
        return Promotion(status.snapshot, status.taken_ms)
    saved = name_for_now(m.LOCAL_CHANGES)
    snapshots.restore(site.directory, status.snapshot, safety_name=saved)
    if not site.differs(m.PULL_PROGRESS, saved):
        snapshots.remove(site.directory, saved)
        saved = ""
    snapshots.remove(site.directory, m.PULL_PROGRESS)
    return Promotion(status.snapshot, status.taken_ms, is_rolled_back=True, saved=saved)
