"""The check that the old versions of each versioned directory expire."""

from __future__ import annotations

from collections.abc import Iterator

from dfs import paths
from dfs.formatting import count_text, names_text, shell_quote, size_text
from dfs.health.checks.buckets import why_inactive
from dfs.health.codes import Code
from dfs.health.findings import Finding, ok, problem
from dfs.health.observation import Observation
from dfs.net.messages import VersioningState


def check_version_expiry(seen: Observation) -> Iterator[Finding]:
    """Warn of directories that grow without limit. A mirror follows its source, and a suspended one does not grow."""
    ruled = [it.bucket for it in seen.bucket_settings if it.expires_versions and not why_inactive(it)]
    roots = [it for it in seen.versioned if it.settings.state is VersioningState.ENABLED and not it.is_mirrored]
    growing = [it for it in roots if not it.settings.expires and not any(paths.is_below(it.path, one) for one in ruled)]
    if growing:
        what = f"old versions never expire; they take {size_text(sum(it.stored_size for it in growing))} with replicas"
        why = "deleting or replacing files frees no space there, and versions stay even if the cluster is full"
        todo = f"set an expiry, such as `dfs versions set {shell_quote(growing[0].path)} --keep 30d`"
        yield problem(Code.VERSIONS_NEVER_EXPIRE, names_text([it.path for it in growing]), what, why, todo)
    elif roots:
        yield ok("space", "cluster", f"old versions expire in {count_text(len(roots), 'directory', 'directories')}")
