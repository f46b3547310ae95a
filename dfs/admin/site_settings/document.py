"""The settings file: its JSON format, and the validation of a file that someone may have edited. Pure.

This is a stored format. Unknown fields are refused, because ignoring a misspelt `expires` would grant more than the
file says. A release that adds a field must therefore raise `FORMAT`.

The file is sorted and has no timestamp, so that it can be kept in git. Only a key whose `status` is `active` is
created. The `key` of a policy or of lifecycle rules is the access key that they act as, or null if that is revoked. The
tests decode this example:

    {
      "format": 2,
      "keys": {
        "app": {"path": "/projects", "rights": "read,list,append,write", "status": "active"},
        "intern": {
          "path": "/projects", "rights": "read", "status": "revoked",
          "expires": "2030-01-31T00:00:00Z", "owner": [1000, 100]
        }
      },
      "directories": {
        "/projects": {
          "quota": {"names": 1000000, "bytes": 1099511627776},
          "schedules": {"every-5m": 12, "daily": 7},
          "erasure": {"code": "4+2", "after_s": 86400},
          "versioning": {
            "state": "enabled", "keep_s": 7776000, "keep_count": 3,
            "object_lock": true, "retention": {"mode": "governance", "days": 30}
          },
          "tags": {"team": "research"},
          "cors": ["<CORSRule><AllowedOrigin>*</AllowedOrigin><AllowedMethod>GET</AllowedMethod></CORSRule>"],
          "lifecycle": {
            "key": "app",
            "rules": [
        "<Rule><ID>tmp</ID><Status>Enabled</Status><Prefix>tmp/</Prefix><Expiration><Days>7</Days></Expiration></Rule>"
            ]
          },
          "policy": {
            "key": "app",
            "document": {"Statement": {
              "Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::projects/*"
            }}
          }
        }
      }
    }
"""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, Final, Literal, get_args

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from dfs import paths
from dfs.client.api.keys import parse_rights
from dfs.config import decode_text
from dfs.errors import InvalidArgument
from dfs.net import messages as m
from dfs.net.attributes import ID_MAX
from dfs.net.grants import GRANTS_MAX, GROUPS_MAX, Grants, KeyGrant
from dfs.net.security.access_key import check_key_name
from dfs.rules.erasure import Code
from dfs.rules.quantities import DURATION_MAX_S
from dfs.s3.key_binding import is_own_key

FORMAT: Final = 4  # the newest one; see `_lowest_format`
FILE_SIZE_MAX: Final = 64 * 2**20  # bytes; 10,000 keys take 2 MiB
EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
MILLISECOND: Final = timedelta(milliseconds=1)

_Status = Literal["active", "expired", "disabled", "revoked"]
_Id = Annotated[int, Meta(ge=0, le=ID_MAX)]
_Groups = Annotated[tuple[_Id, ...], Meta(max_length=GROUPS_MAX)]
_Limit = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Schedules = dict[str, Annotated[int, Meta(ge=1, le=m.SCHEDULE_KEEP_MAX)]]  # the snapshots to keep, by period


class _Record(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    pass


class Grant(_Record, frozen=True):
    rights: str  # comma-separated
    groups: _Groups = ()


class Key(_Record, frozen=True):
    """An access key. Reusing its ID could revive an old secret, so only a key that a gateway finds by ID has one.

    `path`, `rights` and `groups` are its first grant, and `grants` the others by path. `grants` is None for a key that
    `dfs key grant` has never changed, which cannot see the ancestors of its directory.
    """

    path: str
    rights: str  # comma-separated
    status: _Status
    expires: Annotated[datetime, Meta(tz=True)] | None = None
    owner: tuple[_Id, _Id] | None = None
    id: Annotated[str, Meta(pattern="^([0-9a-f]{32})?$")] = ""
    groups: _Groups = ()
    grants: Annotated[dict[str, Grant], Meta(max_length=GRANTS_MAX - 1)] | None = None

    @property
    def all_grants(self) -> dict[str, Grant]:
        return {self.path: Grant(self.rights, self.groups), **(self.grants or {})}

    def rights_at(self, path: str) -> m.KeyRights:
        grants = (KeyGrant(at, parse_rights(it.rights)) for at, it in self.all_grants.items())
        return m.KeyRights(Grants(grants, shows_ancestors=False).rights_at(path))

    @property
    def expires_ms(self) -> int:
        """The expiry time as the masters take it: 0 means never."""
        return 0 if self.expires is None else max(1, (self.expires - EPOCH) // MILLISECOND)


class Quota(_Record, frozen=True):
    """0 means no limit."""

    names: _Limit = 0
    stored_size: _Limit = msgspec.field(default=0, name="bytes")


class Erasure(_Record, frozen=True):
    code: str
    after_s: Annotated[float, Meta(ge=0, le=DURATION_MAX_S)]


class Retention(_Record, frozen=True):
    """The default retention of new versions, in either days or years."""

    mode: Literal["governance", "compliance"]
    days: _Limit = 0
    years: _Limit = 0


class Versioning(_Record, frozen=True):
    """As `VersioningSettings`."""

    state: Literal["enabled", "suspended"]
    keep_s: _Limit = 0
    keep_count: _Limit = 0
    object_lock: bool = False
    retention: Retention | None = None
    allow_compliance_days: _Limit = 0


class Policy(_Record, frozen=True):
    """A bucket policy. `key` names the access key that it acts as; None if that is revoked or no longer exists."""

    key: str | None
    document: dict[str, Any]


class Lifecycle(_Record, frozen=True):
    """Lifecycle rules, each as an XML element. `key` is as in `Policy`."""

    key: str | None
    rules: tuple[str, ...]


class Directory(_Record, frozen=True):
    """The settings of one directory, in the order in which they are applied. `cors` has one XML element per rule."""

    quota: Quota | None = None
    schedules: Schedules | None = None
    erasure: Erasure | None = None
    versioning: Versioning | None = None
    tags: dict[str, str] | None = None
    cors: tuple[str, ...] | None = None
    lifecycle: Lifecycle | None = None
    policy: Policy | None = None


class SiteSettings(msgspec.Struct, frozen=True):
    keys: dict[str, Key]  # by name
    directories: dict[str, Directory]  # by path


class _File(_Record, frozen=True):
    format: int
    keys: dict[str, object] = {}
    directories: dict[str, object] = {}


def encode(settings: SiteSettings) -> bytes:
    """Return the content of the file. Equal settings give equal bytes."""
    number = _lowest_format(settings)
    content = _File(number, dict(sorted(settings.keys.items())), dict(sorted(settings.directories.items())))
    text = json.dumps(msgspec.to_builtins(content), ensure_ascii=False, indent=2)
    text = re.sub(r"[^\n -~]", lambda found: found[0] if found[0].isprintable() else json.dumps(found[0])[1:-1], text)
    return f"{text}\n".encode()


def _lowest_format(settings: SiteSettings) -> int:
    """Return the first format that has these settings. Releases 0.5, 0.6 and 0.7 read up to formats 1, 2 and 3."""
    if any(key.grants is not None for key in settings.keys.values()):
        return 4
    versioning = [it.versioning for it in settings.directories.values() if it.versioning]
    if any(it.allow_compliance_days for it in versioning):
        return 3
    has_govern = any(m.KeyRights.GOVERN in parse_rights(key.rights) for key in settings.keys.values())
    return 2 if versioning or has_govern else 1


def decode(data: bytes, source: str) -> SiteSettings:
    """Parse and validate a file; raise an `InvalidArgument` that names `source`, the place and the cause."""
    with _within(source):
        if len(data) > FILE_SIZE_MAX:
            raise ValueError(f"not a settings file: it is larger than {FILE_SIZE_MAX // 2**20} MiB")
        try:
            content = json.loads(decode_text(data), object_pairs_hook=_unique_members)
        except json.JSONDecodeError as error:
            raise ValueError(f"not valid JSON: {error}; `dfs admin settings save` writes a settings file") from None
        if not isinstance(content, dict) or "format" not in content:
            raise ValueError("not a settings file: `format` is missing; `dfs admin settings save` writes one")
        if isinstance(content["format"], int) and not 1 <= content["format"] <= FORMAT:
            raise ValueError(f"the file has format {content['format']}, but this release reads {FORMAT}; upgrade dfs")
        file = msgspec.convert(content, _File)
        return SiteSettings(_section("key", file.keys, _key), _section("directory", file.directories, _directory))


@contextmanager
def _within(place: str) -> Iterator[None]:
    try:
        yield
    except (ValueError, OverflowError, RecursionError, msgspec.ValidationError) as error:
        raise InvalidArgument(f"{place}: {error}") from None
    except MemoryError:  # parsed JSON can take 25 times the size of its text
        raise InvalidArgument(f"{place}: not enough memory to parse it; check that it is a settings file") from None


def _unique_members(pairs: list[tuple[str, object]]) -> dict[str, object]:
    members: dict[str, object] = {}
    for name, value in pairs:
        if name in members:
            raise ValueError(f"{paths.shown(name)} appears twice in one object")
        members[name] = value
    return members


def _section[T](noun: str, entries: dict[str, object], convert: Callable[[str, object], T]) -> dict[str, T]:
    found = {}
    for name, entry in entries.items():
        with _within(f"{noun} {paths.shown(name)}"):
            found[name] = convert(name, entry)
    return found


def _key(name: str, entry: object) -> Key:
    check_key_name(name)
    if isinstance(entry, dict) and isinstance(status := entry.get("status"), str) and status not in get_args(_Status):
        *others, last = get_args(_Status)
        raise ValueError(f"unknown status {status[:40]!r}; use {', '.join(others)} or {last}")
    key = msgspec.convert(entry, Key)
    if key.id and not is_own_key(name, bytes.fromhex(key.id)):
        raise ValueError("only a key that an S3 gateway has created can have an `id`; remove it")
    if key.path in (key.grants or ()):
        raise ValueError(f"{paths.shown(key.path)} is the key's `path`; remove it from `grants`")
    grants = {path: _grant(path, grant) for path, grant in key.all_grants.items()}
    first, expires = grants.pop(key.path), key.expires and EPOCH + key.expires_ms * MILLISECOND
    further = None if key.grants is None and not key.groups else grants
    return replace(key, rights=first.rights, expires=expires, groups=first.groups, grants=further)


def _grant(path: str, grant: Grant) -> Grant:
    _check_path(path)
    rights = parse_rights(grant.rights)
    if rights & m.KeyRights.WRITE:
        rights |= m.KeyRights.APPEND
    return Grant(",".join(rights.names), tuple(sorted({*grant.groups})))


def _directory(path: str, entry: object) -> Directory:
    _check_path(path)
    found = msgspec.convert(entry, Directory)
    if found.versioning is not None:
        _check_versioning(found.versioning)
    erasure = found.erasure and Erasure(str(Code.parse(found.erasure.code)), round(found.erasure.after_s, 3))
    quota = None if found.quota == Quota() else found.quota
    schedules = _schedules(found.schedules or {})
    return replace(
        found,
        quota=quota,
        schedules=schedules or None,
        erasure=erasure,
        tags=found.tags or None,
        cors=found.cors or None,
    )


def _check_versioning(versioning: Versioning) -> None:
    if versioning.object_lock and versioning.state != "enabled":
        raise ValueError("`object_lock` needs the state enabled")
    if (retention := versioning.retention) is not None:
        if not versioning.object_lock:
            raise ValueError("a `retention` needs `object_lock`")
        if bool(retention.days) == bool(retention.years):
            raise ValueError("a `retention` needs either `days` or `years`")


def _schedules(given: Schedules) -> Schedules:
    found = {}
    for period, keep in given.items():
        if not (length_s := m.period_length_s(period)):
            raise ValueError(f"unknown period {period[:40]!r}; use hourly, daily, weekly or one such as every-5m")
        found[period if period in m.SCHEDULE_PERIODS else m.interval_period(length_s)] = keep
    if len(set(map(m.period_kind, found))) < len(given):
        raise ValueError("a directory can have only one interval schedule")
    return found


def _check_path(path: str) -> None:
    if (normal := paths.normalise(path)) != path:
        raise ValueError(f"write the path {paths.shown(path)} as {paths.shown(normal)}")
    if paths.SNAPSHOTS in paths.split(path):
        raise ValueError(f"{paths.shown(path)} is in a snapshot")
