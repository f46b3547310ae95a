"""The mistakes that a pull refuses before it changes anything."""

from dfs import errors
from dfs.client import DfsClient
from dfs.mirror.site import Site
from dfs.net import messages as m
from dfs.paths import overlap, shown


def is_same_cluster(source: DfsClient, target: DfsClient) -> bool:
    return not set(source.access.masters).isdisjoint(target.access.masters)


def check_sites(source: Site, target: Site) -> None:
    """Check the credentials for both clusters, and that the pull would not write into its own source."""
    if target.client.access.uses_key:
        raise errors.AccessDenied("a pull needs the cluster secret of the target, because keys cannot take snapshots")
    rights = source.client.grants().rights_at(source.directory)
    if not rights & m.KeyRights.READ:
        where = shown(source.directory)
        raise errors.AccessDenied(f"the source's access key needs the rights read and list in {where}")
    if is_same_cluster(source.client, target.client) and overlap(source.directory, target.directory):
        raise errors.InvalidArgument(
            "the source and the target overlap in one cluster; run the pull with the second site's cluster.ini"
        )


def check_versioned(target: Site) -> None:
    """Check that the target is not inside a versioned directory, and contains none with object lock.

    The masters check this too when the pull begins, but by then it may have created the directory or a snapshot.
    """
    above = target.versioned_above()
    if above is not None:
        m.check_pull_target(target.directory, above, is_above=True)
        return
    for below in target.versioned_below():
        m.check_pull_target(target.directory, below, is_above=False)


def check_not_nested(target: Site) -> None:
    """Check that a new mirror overlaps no other. Nested mirrors would revert each other's changes."""
    for other in target.client.snapshots.mirrors():
        if not other.is_promoted and overlap(other.directory, target.directory):
            raise errors.InvalidArgument(
                f"{shown(target.directory)} overlaps the mirror {shown(other.directory)}; choose another directory"
            )


def check_related(source: Site, snapshot: str, target: Site) -> None:
    """Check that a directory that is not a mirror yet is empty, or could be an earlier copy of the source.

    One top-level name in common suffices. The aim is to catch a mistyped target, whose files the pull would remove.
    """
    target_names = {entry.path for entry in target.client.list(target.directory, limit=m.LIST_LIMIT_MAX)}
    if not target_names:
        return
    source_names = (entry.path for entry in source.client.list(source.path(snapshot)))
    if target_names.isdisjoint(source_names):
        raise errors.Fenced(
            f"{shown(target.directory)} has files, and none of its names is in the source; to save them in a snapshot "
            "and replace them, pull once with --force"
        )
