"""The versioning of a directory in the settings file: its conversion, and what applying it would do. Pure."""

from collections.abc import Iterator

from dfs.admin.site_settings.document import Retention, Versioning
from dfs.net import messages as m
from dfs.net.stamps import LockMode
from dfs.rules.formatting import count_text


def saved_versioning(root: m.VersioningStatus) -> Versioning:
    settings, stored = root.settings, root.settings.retention
    retention = Retention(
        "compliance" if stored.mode is LockMode.COMPLIANCE else "governance", stored.days, stored.years
    )
    return Versioning(
        "enabled" if settings.state is m.VersioningState.ENABLED else "suspended",
        settings.keep_s,
        settings.keep_count,
        settings.has_locks,
        retention if stored.mode else None,
        root.allow_compliance_days,
    )


def default_retention(saved: Versioning) -> m.DefaultRetention:
    if (it := saved.retention) is None:
        return m.DefaultRetention()
    return m.DefaultRetention(LockMode[it.mode.upper()], it.days, it.years)


def weakens_lock(new: Versioning, old: Versioning) -> bool:
    after, before = default_retention(new), default_retention(old)
    return new.object_lock < old.object_lock or after.mode < before.mode or after.duration_ms < before.duration_ms


def consequences(new: Versioning, old: Versioning | None) -> Iterator[str]:
    """Yield the effects of a change that cannot be undone."""
    if new.keep_s or new.keep_count:
        yield f"DELETES unlocked old versions {_expiry_text(new)}"
    if new.state == "suspended" and old is not None and old.state == "enabled":
        yield "SUSPENDS versioning: a file that is written from now on is not kept when it is replaced"
    if new.object_lock and not (old and old.object_lock):
        yield "LOCKS: object lock cannot be disabled again, and no mirror can be pulled into the directory"
    if new.retention is not None:
        yield f"LOCKS new versions in {_retention_text(new.retention)}; existing files get no lock"
    if new.allow_compliance_days:
        yield f"LOCKS: {_consent_text(new)}"


def versioning_text(saved: Versioning) -> str:
    expiry, retention = _expiry_text(saved), _retention_text(saved.retention) if saved.retention else ""
    facts = (
        saved.state,
        expiry and f"expiry {expiry}",
        "object lock" if saved.object_lock else "",
        retention,
        _consent_text(saved),
    )
    return ", ".join(filter(None, facts))


def _consent_text(saved: Versioning) -> str:
    days = saved.allow_compliance_days
    return f"keys may use compliance mode for {count_text(days, 'day')}" if days else ""


def _expiry_text(saved: Versioning) -> str:
    days, rest_ms = divmod(saved.keep_s * 1000, m.DAY_MS)
    age = f"{saved.keep_s} s" if rest_ms else count_text(days, "day")
    limits = (saved.keep_s, f"after {age}"), (saved.keep_count, f"beyond the newest {saved.keep_count}")
    return " ".join(text for limit, text in limits if limit)


def _retention_text(retention: Retention) -> str:
    period = count_text(retention.days, "day") if retention.days else count_text(retention.years, "year")
    return f"{retention.mode} mode for {period}"
