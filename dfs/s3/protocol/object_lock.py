"""Object lock in requests and responses: retentions, legal holds and the default retention of a bucket."""

import re
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Final

from dfs.net.messages import DefaultRetention
from dfs.net.stamps import LockMode, VersionLock
from dfs.s3.protocol.documents import element, exact_timestamp, fields, malformed, parse_fields
from dfs.s3.protocol.errors import S3Error

CONFIGURATION: Final = "ObjectLockConfiguration"
_MODE: Final = "x-amz-object-lock-mode"
_UNTIL: Final = "x-amz-object-lock-retain-until-date"
_HOLD: Final = "x-amz-object-lock-legal-hold"
LOCK_HEADERS: Final = (_MODE, _UNTIL, _HOLD)
_MODES: Final = {mode.name: mode for mode in LockMode if mode}
_DEFAULT: Final = tuple(f"Rule/DefaultRetention/{name}" for name in ("Mode", "Days", "Years"))
_EPOCH: Final = datetime.fromtimestamp(0, UTC)


def parse_lock_headers(headers: Mapping[str, str]) -> VersionLock | None:
    """Return the lock that a write asks for, if any."""
    if headers.keys().isdisjoint(LOCK_HEADERS):
        return None
    mode, until, hold = (headers.get(name, "").upper() for name in LOCK_HEADERS)
    if hold not in ("", "ON", "OFF"):
        raise S3Error("InvalidArgument", f"{_HOLD} must be ON or OFF.")
    if not mode and not until:
        return VersionLock(is_held=True) if hold == "ON" else None
    if mode not in _MODES or not until:
        raise S3Error("InvalidArgument", f"A retention needs {_UNTIL}, and GOVERNANCE or COMPLIANCE in {_MODE}.")
    return VersionLock(_MODES[mode], _time_ms(until), hold == "ON")


def lock_headers(lock: VersionLock) -> dict[str, str]:
    headers = {_MODE: lock.mode.name, _UNTIL: exact_timestamp(lock.until_ms)} if lock.mode else {}
    return headers | {_HOLD: "ON"} if lock.is_held else headers


def parse_retention(content: bytes) -> tuple[LockMode, int]:
    """Return the mode and the end in milliseconds. An empty document removes the retention."""
    mode, until = parse_fields(content, "Retention", "Mode", "RetainUntilDate")
    if not mode and not until:
        return LockMode.NONE, 0
    if mode not in _MODES or not until:
        raise malformed("a retention needs the Mode GOVERNANCE or COMPLIANCE, and a RetainUntilDate")
    return _MODES[mode], _time_ms(until)


def parse_legal_hold(content: bytes) -> bool:
    (status,) = parse_fields(content, "LegalHold", "Status")
    if status not in ("ON", "OFF"):
        raise malformed("the Status of a legal hold must be ON or OFF")
    return status == "ON"


def parse_configuration(content: bytes) -> DefaultRetention:
    status, mode, days, years = parse_fields(content, CONFIGURATION, "ObjectLockEnabled", *_DEFAULT)
    if status != "Enabled":
        raise malformed("ObjectLockEnabled must be Enabled")
    if not (mode or days or years):
        return DefaultRetention()
    if mode not in _MODES or bool(days) == bool(years):
        raise malformed("a default retention needs the Mode GOVERNANCE or COMPLIANCE, and either Days or Years")
    if not re.fullmatch("[1-9][0-9]{0,8}", days or years):
        raise S3Error("InvalidRetentionPeriod", "The period of a default retention must be a positive integer.")
    return DefaultRetention(_MODES[mode], int(days or 0), int(years or 0))


def configuration_elements(retention: DefaultRetention) -> str:
    period = fields(Mode=retention.mode.name, Days=retention.days or None, Years=retention.years or None)
    rule = element("Rule", element("DefaultRetention", period)) if retention.mode else ""
    return fields(ObjectLockEnabled="Enabled") + rule


def _time_ms(text: str) -> int:
    try:
        return (datetime.fromisoformat(text) - _EPOCH) // timedelta(milliseconds=1)
    except ValueError, TypeError:  # the second: it has no time zone
        raise S3Error(
            "InvalidArgument", "The end of a retention must be a time such as 2030-01-31T12:00:00Z."
        ) from None
