"""The operator's API for access keys, snapshots, schedules and quotas. The library and the masters validate changes."""

import itertools
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from dfs.admin.health_collector import check_keys_are_usable
from dfs.client.api.snapshots import name_for_now
from dfs.documents import Json, key_json, quota_json, s3_credentials_json, schedule_json, snapshot_json
from dfs.net.messages import KeyRecord, KeyState, ScheduleStatus
from dfs.net.parts import TIME_MS_MAX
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


def _parsed(parse: Callable[[str], int], text: str) -> int | None:
    """Parse a field of a form; return None if it is empty."""
    try:
        return parse(text.strip()) if text.strip() else None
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
    return _page(call, found, lambda key: key_json(key, now_ms))


def create_key(call: Call) -> Json:
    new, path = call.body(_NewKey), call.path
    expires_ms = _parsed(lambda text: parse_expiry(text, SYSTEM_CLOCK.wall_ms(), TIME_MS_MAX), new.expires)
    check_keys_are_usable(call.client, None)
    return _with_secret(call, call.client.keys.create(new.name, path, new.rights, expires_ms=expires_ms or 0))


def rotate_key(call: Call) -> Json:
    return _with_secret(call, call.client.keys.rotate(call.query.get("name", "")))


def _with_secret(call: Call, key: KeyRecord) -> Json:
    """Return the document of `dfs key create --json`. No other response contains the secret."""
    file = call.client.keys.key_file(key)
    return {**key_json(key), **s3_credentials_json(file.key), "key_file": file.to_text()}


def revoke_key(call: Call) -> Json:
    """With `id`, revoke only the key that the page showed, and not a newer one of the same name."""
    return key_json(call.client.keys.revoke(call.query.get("name", ""), key_id=call.key_id))


def set_grant(call: Call) -> Json:
    """Add a grant, or change the rights of the one for `path`, which keeps its groups."""
    return key_json(call.client.keys.grant(_key_name(call), call.path, call.body(_Grant).rights))


def remove_grant(call: Call) -> Json:
    return key_json(call.client.keys.remove_grant(_key_name(call), call.path))


def _key_name(call: Call) -> str:
    """Return the name of the key `id`, unless it is revoked: a newer key may have that name."""
    if (key := call.client.keys.get(call.key_id)).state is KeyState.REVOKED:
        raise WebError(409, "conflict", f"the access key {key.name!r} has been revoked")
    return key.name


# --- snapshots and their schedules


class _Schedule(msgspec.Struct, forbid_unknown_fields=True):
    """The numbers of snapshots to keep, and the interval for `keep`. An empty field leaves its value unchanged."""

    hourly: str = ""
    daily: str = ""
    weekly: str = ""
    keep: str = ""
    every_minutes: str = ""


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
    keeps = {period: _parsed(parse_number, text) for period, text in fields.items()}
    minutes = keeps.pop("every_minutes")
    if minutes is None and all(keep is None for keep in keeps.values()):
        raise bad_request("a schedule needs a number of snapshots to keep")
    current = snapshots.set_schedule(call.path)  # changes nothing
    wanted = ((one, keeps.get(one.period, keeps["keep"])) for one in current)
    lowered = [f"{keep} {one.period}" for one, keep in wanted if keep and keep < one.keep]
    if lowered and "confirmed" not in call.query:
        message = f"the schedule will permanently delete its older snapshots, and keep {' and '.join(lowered)}"
        raise WebError(409, "needs_confirmation", message)
    every_s = None if minutes is None else 60 * minutes
    return _schedules_json(call.path, snapshots.set_schedule(call.path, every_s=every_s, **keeps))


def remove_schedule(call: Call) -> Json:
    return _schedules_json(call.path, call.client.snapshots.remove_schedule(call.path))


# --- quotas


class _Quota(msgspec.Struct, forbid_unknown_fields=True):
    """An empty field leaves its limit unchanged, or with `clears_empty` removes it."""

    stored_size: str = ""
    names: str = ""
    clears_empty: bool = False


def list_quotas(call: Call) -> Json:
    return _page(call, call.client.quotas.list(call.path), quota_json)


def set_quota(call: Call) -> Json:
    new, quotas = call.body(_Quota), call.client.quotas
    names, stored_size = _parsed(parse_number, new.names), _parsed(parse_size, new.stored_size)
    quota = quotas.set(call.path, names=names, stored_size=stored_size)
    if new.clears_empty and None in (names, stored_size):
        quota = quotas.clear(call.path, names=names is None, stored_size=stored_size is None)
    return quota_json(quota)


def remove_quota(call: Call) -> Json:
    return quota_json(call.client.quotas.clear(call.path))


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
    ("POST", "/api/schedules/remove"): for_operator(remove_schedule),
    ("GET", "/api/quotas"): for_operator(list_quotas),
    ("POST", "/api/quotas/set"): for_operator(set_quota),
    ("POST", "/api/quotas/remove"): for_operator(remove_quota),
}
