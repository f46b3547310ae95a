"""The checks of versioned directories: their expiry and their locks."""

from collections.abc import Iterator

from dfs import paths
from dfs.health.checks.buckets import why_inactive
from dfs.health.codes import Code
from dfs.health.findings import Finding, ok, problem, skipped
from dfs.health.observation import Observation
from dfs.net.messages import KeyRights, VersioningState
from dfs.rules.formatting import count_text, names_text, shell_quote, size_text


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


def check_lock_coverage(seen: Observation) -> Iterator[Finding]:
    for coverage in seen.lock_coverage:
        if coverage.has_gaps:
            why = "a key with the write right can permanently delete an unlocked file, which newer backups may need"
            todo = f"run `dfs versions lock {shell_quote(coverage.path)}`, and repeat it regularly"
            yield problem(Code.FILES_UNLOCKED, coverage.path, coverage.text, why, todo)
    others = [it for it in seen.lock_coverage if not it.has_gaps]
    if partial := [it for it in others if it.is_partial]:
        what = f"found no unlocked file, but checked only {count_text(sum(it.checked_count for it in partial), 'file')}"
        yield skipped("locks", names_text([it.path for it in partial]), what)
    if complete := [it.path for it in others if not it.is_partial]:
        yield ok("locks", names_text(complete), "all current files are locked")


def check_compliance_consent(seen: Observation) -> Iterator[Finding]:
    """Warn of the keys that `compliance_consent` would restrict, unless it is in effect."""
    if (cluster := seen.cluster) is None:
        return
    writers = [
        it
        for it in seen.keys
        if it.rights & (KeyRights.APPEND | KeyRights.WRITE) and it.status(seen.now_ms) == "active"
    ]
    names = [it.name for it in writers if not it.rights & KeyRights.GOVERN]
    if names and not cluster.needs_compliance_consent:
        what = f"{count_text(len(names), 'access key')} can lock files in compliance mode without your consent"
        why = "a stolen key can store data that nobody can delete until its lock ends"
        todo = (
            "upgrade the masters or remove compliance_consent = no, and restart them one at a time; programs that use "
            "this mode need `dfs versions set DIR --allow-compliance DAYS`"
        )
        yield problem(Code.COMPLIANCE_UNRESTRICTED, names_text(names), what, why, todo)
