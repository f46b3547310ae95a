"""The JSON documents of a version and of a restore, for `--json` and the dashboard. Their keys are stable."""

from dfs.client.calls.versions import Version
from dfs.client.versioning.report import VersionsReport
from dfs.documents import Json, fields, file_json, snapshot_json, trash_entry_json
from dfs.rules.formatting import utc_time


def saved_version_json(version: Version) -> Json:
    """Describe a version in the trash or in a snapshot."""
    return {
        **fields(version, "path time_ms"),
        "time": utc_time(version.time_ms),
        "entry": version.status and file_json(version.status, version.status.path),
        "snapshot": version.snapshot and snapshot_json(version.snapshot),
        "trash_entry": version.trash_entry and trash_entry_json(version.trash_entry),
    }


def version_json(version: Version) -> Json:
    """Describe a version of any source."""
    lock = version.stamp.lock if version.stamp else None
    return {
        "id": version.version_id,
        "source": "snapshot" if version.snapshot else "trash" if version.trash_entry else "history",
        **saved_version_json(version),
        **fields(version, "is_latest is_marker"),
        "lock": lock.mode.name.lower() if lock and lock.mode else None,
        "locked_until_ms": lock.until_ms if lock and lock.mode else None,
        "has_legal_hold": bool(lock and lock.is_held),
    }


def restore_json(path: str, report: VersionsReport, *, with_steps: bool) -> Json:
    """Describe a restore to a time."""
    return {
        "path": path,
        **fields(report, "restored_count unchanged_count removed_count directory_count skipped inexact"),
        "failure_count": len(report.failures),
        "failures": [{"path": name, "code": error.code, "message": str(error)} for name, error in report.failures],
        **({"steps": [step._asdict() for step in report.steps]} if with_steps else {}),
    }
