"""The operator's API for access keys, snapshots, schedules and quotas. The library and the masters validate changes.

A change returns the object as the cluster now has it. It keeps a setting that it omits, and removes one that is empty.
"""

import itertools
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from dfs.admin.health_collector import check_keys_are_usable
from dfs.client.api.snapshots import name_for_now
from dfs.client.status import entry_status
from dfs.documents import Json, key_json, quota_json, s3_credentials_json, schedule_json, snapshot_json
from dfs.errors import LinkLoop, NotADirectory, NotFound
from dfs.net.messages import SCHEDULE_PERIODS, KeyRecord, KeyState, ScheduleStatus
from dfs.net.parts import TIME_MS_MAX, Kind
from dfs.rules.quantities import parse_expiry, parse_size
from dfs.runtime.clock import SYSTEM_CLOCK
from dfs.web.calls import Call, Routes, for_operator, parse_number
from dfs.web.errors import WebError, bad_request

PAGE_SIZE: Final = 100  # rows in one response


def _page[T](call: Call, rows: Iterable[T], describe: Callable[[T], Json]) -> Json:
    """Return the page whose index is the parameter `page`."""
    start = min(call.number("page"), 2**32) * PAGE_SIZE
    found = [*itertools.islice(rows, start, start + PAGE_SIZE + 1)]
    return {"entries": [describe(row) for row in found[:PAGE_SIZE]], "has_more": len(found) > PAGE_SIZE}


def _parsed(parse: Callable[[str], int], text: str | None) -> int | None:
    """Parse a field of a form; return None if it is empty or omitted."""
    try:
        return parse(text) if text else None
    except ValueError as error:
        raise bad_request(str(error)) from None


# --- access keys


class _NewKey(msgspec.Struct, forbid_unknown_fields=True):
    name: str
    rights: list[str]
    expires: str = ""


class _Grant(msgspec.Struct, forbid_unknown_fields=True):
    rights: list[str]


def list_keys(call: Call) -> Json:
    """Return the keys whose name, or one of whose directories, contains `search`; revoked ones only with `all`."""
    search, now_ms = call.query.get("search", "").casefold(), call.client.keys.now_ms()
    keys = (key for key in call.client.keys.list() if "all" in call.query or key.state is not KeyState.REVOKED)
    found = (key for key in keys if any(search in it.casefold() for it in (key.name, *(it.path for it in key.grants))))
    page = _page(call, found, lambda key: key_json(key, now_ms))
    granted = {grant["path"] for key in page["entries"] for grant in key["grants"]}
    return page | {"missing_paths": [path for path in granted if not _is_directory(call, path)]}


def _is_directory(call: Call, path: str) -> bool:
    try:
        return entry_status(call.client, path).kind is Kind.DIRECTORY
    except NotFound, NotADirectory, LinkLoop:
        return False


def _parse_expiry(text: str) -> int:
    return parse_expiry(text, SYSTEM_CLOCK.wall_ms(), TIME_MS_MAX)


def create_key(call: Call) -> Json:
    new, path = call.body(_NewKey), call.path
    expires_ms = _parsed(_parse_expiry, new.expires)
    check_keys_are_usable(call.client, None)
    return _with_secret(call, call.client.keys.create(new.name, path, new.rights, expires_ms=expires_ms or 0))


def rotate_key(call: Call) -> Json:
    key, expires_ms = _unrevoked_key(call), _parsed(_parse_expiry, call.query.get("expires"))
    if expires_ms is None and 0 < key.expires_ms <= call.client.keys.now_ms():
        raise bad_request(f"the access key {key.name!r} has expired; enter a new expiry")
    return _with_secret(call, call.client.keys.rotate(key.name, expires_ms=expires_ms))


def _with_secret(call: Call, key: KeyRecord) -> Json:
    """Return the document of `dfs key create --json`. No other response contains the secret."""
    file = call.client.keys.key_file(key)
    return {**key_json(key), **s3_credentials_json(file.key), "key_file": file.to_text()}


def revoke_key(call: Call) -> Json:
    """With `id`, revoke only the key that the page showed, and not a newer one of the same name."""
    return key_json(call.client.keys.revoke(call.query.get("name", ""), key_id=call.key_id))


def set_grant(call: Call) -> Json:
    """Add a grant, or change the rights of the one for `path`, which keeps its groups."""
    return key_json(call.client.keys.grant(_unrevoked_key(call).name, call.path, call.body(_Grant).rights))


def remove_grant(call: Call) -> Json:
    return key_json(call.client.keys.remove_grant(_unrevoked_key(call).name, call.path))


def _unrevoked_key(call: Call) -> KeyRecord:
    """Return the key `id`, unless it is revoked: a newer key may have its name."""
    if (key := call.client.keys.get(call.key_id)).state is KeyState.REVOKED:
        raise WebError(409, "conflict", f"the access key {key.name!r} has been revoked")
    return key


# --- snapshots and their schedules


class _Schedule(msgspec.Struct, forbid_unknown_fields=True):
    """The numbers of snapshots to keep, and the interval for `keep`."""

    hourly: str | None = None
    daily: str | None = None
    weekly: str | None = None
    keep: str | None = None
    every_minutes: str | None = None


def list_snapshots(call: Call) -> Json:
    return _page(call, call.client.snapshots.list(call.path), snapshot_json)


def create_snapshot(call: Call) -> Json:
    return snapshot_json(call.client.snapshots.create(call.path, call.query.get("name") or name_for_now("s")))


def remove_snapshot(call: Call) -> Json:
    return snapshot_json(call.client.snapshots.remove(call.path, call.query.get("name", "")))


def list_schedules(call: Call) -> Json:
    by_directory = itertools.groupby(call.client.snapshots.schedules(call.path), lambda one: one.directory)
    return _page(call, (_schedules_json(*group) for group in by_directory), dict)


def _schedules_json(directory: str, schedules: Iterable[ScheduleStatus]) -> Json:
    return {"directory": directory, "schedules": [schedule_json(one) for one in schedules]}


def set_schedule(call: Call) -> Json:
    """Without `confirmed`, refuse to lower a number, because the leader then deletes the oldest snapshots."""
    snapshots, fields = call.client.snapshots, msgspec.structs.asdict(call.body(_Schedule))
    keeps = {period: 0 if text == "" else _parsed(parse_number, text) for period, text in fields.items()}
    if (minutes := keeps.pop("every_minutes")) == 0:
        keeps["keep"] = 0
    lowered = [
        f"{keep} {old.period if old.period in SCHEDULE_PERIODS else 'of the interval snapshots'}"
        for old in snapshots.set_schedule(call.path)  # changes nothing
        if (keep := keeps.get(old.period, keeps["keep"])) and keep < old.keep
    ]
    if lowered and "confirmed" not in call.query:
        message = f"the schedule will permanently delete its older snapshots, and keep {' and '.join(lowered)}"
        raise WebError(409, "needs_confirmation", message)
    every_s = 60 * minutes if minutes else None
    return _schedules_json(call.path, snapshots.set_schedule(call.path, every_s=every_s, **keeps))


# --- quotas


class _Quota(msgspec.Struct, forbid_unknown_fields=True):
    stored_size: str | None = None
    names: str | None = None


def list_quotas(call: Call) -> Json:
    return _page(call, call.client.quotas.list(call.path), quota_json)


def set_quota(call: Call) -> Json:
    new, quotas = call.body(_Quota), call.client.quotas
    names, stored_size = _parsed(parse_number, new.names), _parsed(parse_size, new.stored_size)
    if names is not None or stored_size is not None:
        quotas.set(call.path, names=names, stored_size=stored_size)
    return quota_json(quotas.clear(call.path, names=new.names == "", stored_size=new.stored_size == ""))


ROUTES: Final[Routes] = {
    ("GET", "/api/keys"): for_operator(list_keys),
    ("POST", "/api/keys/create"): for_operator(create_key),
    ("POST", "/api/keys/rotate"): for_operator(rotate_key),
    ("POST", "/api/keys/revoke"): for_operator(revoke_key),
    ("POST", "/api/keys/grants/set"): for_operator(set_grant),
    ("POST", "/api/keys/grants/remove"): for_operator(remove_grant),
    ("GET", "/api/snapshots"): for_operator(list_snapshots),
    ("POST", "/api/snapshots/create"): for_operator(create_snapshot),
    ("POST", "/api/snapshots/remove"): for_operator(remove_snapshot),
    ("GET", "/api/schedules"): for_operator(list_schedules),
    ("POST", "/api/schedules/set"): for_operator(set_schedule),
    ("GET", "/api/quotas"): for_operator(list_quotas),
    ("POST", "/api/quotas/set"): for_operator(set_quota),
}
