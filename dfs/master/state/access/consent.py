"""The administrator's consent to object lock and to compliance mode, which are final (docs/reference/versions.md).

A key without the govern right may use compliance mode for the longer of the directory's allowed period and its default
retention in that mode, counted from each request. A multipart upload is checked at its completion.
"""

from typing import Final

from dfs.errors import AccessDenied
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.version_listing import versioning_status
from dfs.master.state.tree.nodes import Directory
from dfs.net import messages as m
from dfs.net.stamps import LockMode
from dfs.paths import ROOT
from dfs.rules.formatting import count_text, shell_quote

CLOCK_SKEW_MAX_MS: Final = 3_600_000  # clients compute the end of a retention; S3 lets their clocks be 15 minutes off


def compliance_period(request: m.Message, now_ms: int) -> tuple[str, int] | None:
    """Return the path and the duration in milliseconds of the retention in compliance mode that a request sets."""
    if isinstance(request, m.SetVersioning) and request.retention is not None:
        mode, duration_ms = request.retention.mode, request.retention.duration_ms
    elif isinstance(request, m.ChangeVersion) and request.retention is not None:
        mode, duration_ms = request.retention[0], request.retention[1] - now_ms
    elif isinstance(request, (m.CommitFile, m.ComposeFile)) and request.lock is not None:
        mode, duration_ms = request.lock.mode, request.lock.until_ms - now_ms
    else:
        return None
    return (request.path, duration_ms) if mode is LockMode.COMPLIANCE else None


def require_consent(parts: StateParts, key: m.KeyRecord, request: m.Message) -> None:
    """Raise `AccessDenied` if a key's resolved request does what the administrator could not undo."""
    if key.grants.rights_at(getattr(request, "path", ROOT)) & m.KeyRights.GOVERN:
        return
    if (period := compliance_period(request, parts.calendar_ms)) is not None:
        _require_period(parts, key, *period)
    if isinstance(request, m.SetVersioning) and (
        request.enables_locks or (request.retention and request.retention.mode)
    ):
        _require_removable(parts, key, request.path)


def _require_removable(parts: StateParts, key: m.KeyRecord, path: str) -> None:
    """Object lock ends only with its directory. A key may enable it for a new one, as S3 clients do for a bucket."""
    node, root = parts.keeper.node(path), parts.versioned.above(path)
    if not isinstance(node, Directory) or (root is not None and parts.keeper.settings(root).has_locks):
        return
    if node.file_count or path == ROOT:
        raise AccessDenied(
            f"access key {key.name!r} may enable object lock only for a new directory; "
            f"ask the administrator to run `dfs versions set {shell_quote(path)} --lock MODE --retain DAYS`",
            right="govern",
            path=path,
        )


def _require_period(parts: StateParts, key: m.KeyRecord, path: str, duration_ms: int) -> None:
    root = versioning_status(parts, parts.versioned.above(path) or path)
    default = root.settings.retention
    default_days = default.duration_ms // m.DAY_MS if default.mode is LockMode.COMPLIANCE else 0
    allowed_days = max(root.allow_compliance_days, default_days)
    days = max(1, -((CLOCK_SKEW_MAX_MS - duration_ms) // m.DAY_MS))  # rounded up
    if days > allowed_days:
        limit = f" for more than {count_text(allowed_days, 'day')}" if allowed_days else ""
        directory = shell_quote(root.path) if key.grants.rights_at(root.path) else "VERSIONED_DIRECTORY"
        raise AccessDenied(
            f"access key {key.name!r} may not lock in compliance mode{limit}; use governance mode, or ask the "
            f"administrator to run `dfs versions set {directory} --allow-compliance {days}d`",
            right="govern",
            path=path,
        )
