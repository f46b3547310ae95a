"""Decide how to apply saved settings to a cluster. Pure.

A plan removes nothing, weakens no lock, and changes an existing access key only by adding grants. After any part of it
was applied, a new plan has the rest.

Keys are matched by name, and a created key has a new ID and secret. Only a gateway's key `s3-ID` keeps its ID, because
gateways find it by that. If the file has it as revoked, the plan creates a revoked key with that ID, so gateways must
start afterwards. Credentials that an operator chose stay refused in a cluster that has revoked their key.
"""

import enum
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from dfs import paths
from dfs.admin.site_settings.bucket_forms import STORED_KINDS, saved_form, stored_form
from dfs.admin.site_settings.document import (
    Directory,
    Grant,
    Key,
    Lifecycle,
    Policy,
    Quota,
    Schedules,
    SiteSettings,
    Versioning,
)
from dfs.admin.site_settings.versioning import consequences, versioning_text, weakens_lock
from dfs.client.api.keys import parse_rights
from dfs.health.checks.buckets import OWNER_RIGHTS
from dfs.net import messages as m
from dfs.net.parts import FileStatus
from dfs.rules.erasure import Code
from dfs.rules.formatting import count_text, shell_quote, size_text, utc_time
from dfs.rules.protection import UNKNOWN_LAYOUT, Layout, why_unplaceable
from dfs.s3.bucket_settings import Setting
from dfs.s3.key_binding import REVOKED_SUFFIX
from dfs.s3.protocol import lifecycle
from dfs.s3.protocol.bucket_policy import parse_policy
from dfs.s3.protocol.errors import S3Error

KEY: Final = "key"
GRANT: Final = "grant"
KEY_FILE: Final = "key-file"
TOMBSTONE: Final = "tombstone"  # a revoked key that exists only to occupy its ID


class Action(enum.StrEnum):
    CREATE = "create"
    CHANGE = "change"
    UNCHANGED = "unchanged"
    KEEP = "keep"  # only the cluster has it
    SKIP = "skip"  # it has no effect according to the file
    BLOCKED = "blocked"  # the cluster will differ from the file


class NamedGrant(NamedTuple):
    key: str
    path: str
    grant: Grant


@dataclass(frozen=True, slots=True)
class Step:
    """`kind` is `KEY`, `GRANT`, `KEY_FILE`, `TOMBSTONE` or a field of `Directory`.

    `name` is the name of a key, a path, or `KEY:PATH` for a grant.
    """

    kind: str
    name: str
    value: Any
    description: str
    action: Action = Action.CREATE
    notes: tuple[str, ...] = ()  # the consequences of a change, or the reason for none

    @property
    def is_change(self) -> bool:
        return self.action in (Action.CREATE, Action.CHANGE)

    def to(self, action: Action, *notes: str) -> Step:
        return replace(self, action=action, notes=notes)


@dataclass(frozen=True, slots=True)
class Target:
    """What a plan needs to know about the cluster."""

    settings: SiteSettings
    now_ms: int
    directories: Mapping[str, FileStatus]  # those of the file's paths that are directories, without symbolic links
    mirrors: Collection[m.MirrorStatus] = ()
    servers: Layout = UNKNOWN_LAYOUT
    key_problem: str = ""  # why no key can be created
    key_files: Mapping[str, bool] | None = None  # whether each existing file holds its key; None without a directory
    key_ids: Mapping[str, bytes] = field(default_factory=dict)  # of the keys that are not revoked
    reduced_keys: Collection[str] = ()  # those that have lost rights here


@dataclass(frozen=True, slots=True)
class Consent:
    """What the operator has asked for explicitly."""

    public: bool = False
    revoked_keys: bool = False


def make_plan(saved: SiteSettings, target: Target, consent: Consent) -> list[Step]:
    """Return a step for each setting of the file or the cluster, in the order in which to apply them."""
    present, steps, keys = target.settings, list[Step](), dict[str, Step]()
    blocked: dict[str, list[str]] = {}  # the paths of each key's blocked grants
    for name in sorted(saved.keys.keys() | present.keys.keys()):
        if name in saved.keys:
            step = keys[name] = _key_step(name, saved.keys[name], target, consent)
            grants = [*_grant_steps(step, target, consent)]
            steps += [step, *grants, *_key_file_steps(step, target), *_tombstone_steps(step, target)]
            blocked[name] = [it.value.path for it in grants if it.action is Action.BLOCKED]
        elif (key := present.keys[name]).status != "revoked":
            steps.append(Step(KEY, name, key, _key_text(key), Action.KEEP))
    for path in sorted(saved.directories.keys() | present.directories.keys()):
        theirs, ours = saved.directories.get(path, Directory()), present.directories.get(path, Directory())
        for kind in Directory.__struct_fields__:
            new, old = getattr(theirs, kind), getattr(ours, kind)
            if new is not None:
                steps.append(_directory_step(kind, path, new, old, target, keys, blocked, consent))
            elif old is not None:
                steps.append(Step(kind, path, old, _TEXTS[kind](old), Action.KEEP))
    return steps


# --- keys


def _key_step(name: str, key: Key, target: Target, consent: Consent) -> Step:
    step, known = Step(KEY, name, key, _key_text(key)), target.settings.keys.get(name)
    status = "expired" if key.status == "active" and 0 < key.expires_ms <= target.now_ms else key.status
    if status != "active":
        for here, it in target.settings.keys.items():
            if it.status == "active" and (here == name or (key.id and it.id == key.id)):
                return step.to(
                    Action.BLOCKED, f"it is {status} in the file, but active here; run: dfs key revoke {here}"
                )
        if key.id and known is None and status != "revoked":
            return step.to(Action.SKIP, f"it is {status}, but a gateway that is given its credentials creates it again")
        return step.to(Action.SKIP, f"it is {status}")
    if known is None or known.status == "revoked":
        if known is not None and not consent.revoked_keys:
            return step.to(Action.BLOCKED, "it is revoked here; --recreate-revoked creates it again, with a new secret")
        is_file_taken = name in (target.key_files or ())
        reason = _why_missing(key.path, target) or _why_mirrored(key.path, target) or target.key_problem
        if reason := reason or (_file_taken(name) if is_file_taken else ""):
            return step.to(Action.BLOCKED, reason)
        note = "a key of this name was revoked here; S3 credentials that were chosen for it stay refused"
        return step if known is None else step.to(Action.CREATE, note)
    if not _is_same_key(known, key):
        return step.to(Action.BLOCKED, f"another key has this name here: {_key_text(known)}")
    if known.status == "disabled":
        return step.to(Action.BLOCKED, f"it is disabled here; review it, and run: dfs key enable {name}")
    if known.status == "expired" or known.expires != key.expires:
        rotate = f"dfs key rotate {name} --expires {_expiry_text(key)}"
        return step.to(Action.BLOCKED, f"its expiry time here is {_expiry_text(known)}; to change that, run: {rotate}")
    return step.to(Action.UNCHANGED)


def _is_same_key(known: Key, key: Key) -> bool:
    """Whether two keys of one name match, apart from the differences that `_grant_steps` reports."""
    if known.owner != key.owner or known.all_grants.keys().isdisjoint(key.all_grants):
        return False
    if known.grants is not None or key.grants is not None:
        return True
    # Whether a gateway's own key has the govern right depends only on the release that created it.
    difference = parse_rights(known.rights) ^ parse_rights(key.rights)
    return not difference or (difference == m.KeyRights.GOVERN and bool(key.id) and key.id == known.id)


def _grant_steps(key: Step, target: Target, consent: Consent) -> Iterator[Step]:
    """The first grant is set too, which gives a new key its groups and shows it the ancestors."""
    name, known = key.name, target.settings.keys[key.name] if key.action is Action.UNCHANGED else key.value
    if key.action not in (Action.CREATE, Action.UNCHANGED) or (key.value.grants is None and known.grants is None):
        return
    saved, present = key.value.all_grants, {} if key.action is Action.CREATE else known.all_grants
    for path, grant in {**present, **saved}.items():
        step = Step(GRANT, f"{name}:{path}", NamedGrant(name, path, grant), _grant_text(grant))
        command, here = f"dfs key grant {name} {shell_quote(path)}", present.get(path)
        if path not in saved:
            yield step.to(Action.KEEP, f"to remove it, run: {command} --remove")
        elif here == grant and known.grants is not None:
            yield step.to(Action.UNCHANGED)
        elif here is not None and (known.grants is not None or here.rights != grant.rights):
            groups = "".join(f" --group {gid}" for gid in grant.groups or ["''"])
            remedy = f"{command} --rights {grant.rights}{groups}"
            yield step.to(Action.BLOCKED, f"it is {_grant_text(here)} here; to change that, run: {remedy}")
        elif name in target.reduced_keys and not consent.revoked_keys:
            yield step.to(Action.BLOCKED, "it may have been removed here; --recreate-revoked grants it again")
        else:
            reason = _why_missing(path, target) or _why_mirrored(path, target)
            yield step.to(Action.BLOCKED, reason) if reason else step


def _key_file_steps(key: Step, target: Target) -> Iterator[Step]:
    """An existing key gets a file too, because an interrupted run may have created it without one."""
    if target.key_files is not None and key.action in (Action.CREATE, Action.UNCHANGED):
        step, holds_key = Step(KEY_FILE, key.name, None, key_file_name(key.name)), target.key_files.get(key.name)
        if holds_key is None:
            yield step
        else:
            yield step.to(Action.UNCHANGED) if holds_key else step.to(Action.BLOCKED, _file_taken(key.name))


def _tombstone_steps(key: Step, target: Target) -> Iterator[Step]:
    """A gateway creates the key of the credentials in its environment, unless the cluster knows its ID."""
    known = target.settings.keys
    if key.value.id and key.value.status == "revoked" and all(it.id != key.value.id for it in known.values()):
        name = name_by_id(key.value.id) if key.name in known else key.name
        yield Step(TOMBSTONE, name, key.value, "a revoked key, so that gateways refuse its credentials")


def name_by_id(key_id: str) -> str:
    """Return a name for a revoked key of a gateway that no active key has."""
    return f"s3-{key_id}{REVOKED_SUFFIX}"


def key_file_name(key: str) -> str:
    return f"{key}.key"


def _file_taken(key: str) -> str:
    return f"{key_file_name(key)} exists and is not the file of this key; remove it, or use another --key-dir"


# --- directories


def _directory_step(
    kind: str,
    path: str,
    new: Any,
    old: Any,
    target: Target,
    keys: Mapping[str, Step],
    blocked: Mapping[str, Collection[str]],
    consent: Consent,
) -> Step:
    if kind == "quota" and old is not None:
        new = Quota(new.names or old.names, new.stored_size or old.stored_size)
    elif kind == "schedules" and old is not None:
        by_kind = {m.period_kind(period): (period, keep) for period, keep in (*old.items(), *new.items())}
        new = dict(by_kind.values())
    step, acts_as_key = Step(kind, path, new, _TEXTS[kind](new)), isinstance(new, Policy | Lifecycle)
    if acts_as_key and (reason := _why_ineffective(path, new.key, keys)):
        return step.to(Action.SKIP, reason, *([] if old in (None, new) else [f"stays here: {_TEXTS[kind](old)}"]))
    if new == old:
        return step.to(Action.UNCHANGED)
    reason = _why_missing(path, target) or _why_mirrored(path, target, or_above=acts_as_key)
    if kind == "erasure":
        reason = reason or why_unplaceable(Code.parse(new.code), target.servers)
    if kind == "versioning":
        reason = reason or _why_not_versioned(path, new, old, target)
    if acts_as_key:
        reason = reason or _why_key_is_unusable(path, new.key, keys, blocked.get(new.key, ()))
    if reason:
        return step.to(Action.BLOCKED, reason)
    notes = [] if old is None else [f"replaces: {_TEXTS[kind](old)}"]
    if kind in STORED_KINDS:
        return _bucket_step(step.to(Action.CREATE if old is None else Action.CHANGE, *notes), old, consent)
    if kind == "versioning":
        notes += consequences(new, old)
    if kind == "quota" and _exceeds(target.directories[path], new):
        notes.append("the directory already exceeds this quota, so it cannot grow")
    if kind == "schedules" and old is not None and _keeps_less(new, old):
        notes.append("DELETES existing snapshots earlier, because it keeps fewer or takes them more often")
    return step.to(Action.CREATE if old is None else Action.CHANGE, *notes)


def _bucket_step(step: Step, old: Any, consent: Consent) -> Step:
    kind, bucket = STORED_KINDS[step.kind], paths.basename(step.name)
    if not bucket:
        return step.to(Action.BLOCKED, "the root directory is not a bucket")
    try:
        content = stored_form(kind, step.value, bucket)
    except S3Error as error:
        return step.to(Action.BLOCKED, error.message)
    names = {b"": step.value.key} if isinstance(step.value, Policy | Lifecycle) and step.value.key else {}
    if old == getattr(saved_form({kind: Setting(b"", 0, content)}, names), step.kind):  # an edited file's spelling
        return step.to(Action.UNCHANGED)
    if kind == "lifecycle":
        return step.to(step.action, *step.notes, *_deletions(lifecycle.enabled_rules(content)))
    if kind == "policy" and (grants := parse_policy(content, bucket).grants):
        public = f"PUBLISHES the bucket: anonymous {', '.join(sorted(grants))}"
        if not consent.public:
            return step.to(Action.BLOCKED, public, "to apply it, add --allow-public")
        return step.to(step.action, *step.notes, public)
    return step


def _why_missing(path: str, target: Target) -> str:
    """Directories are never created, because an empty one would be in the way of the data that belongs there."""
    if path in target.directories:
        return ""
    for mirror in target.mirrors:
        source = mirror.source.partition(":")[2]
        if source not in (paths.ROOT, mirror.directory, *target.directories) and paths.is_below(path, source):
            here, there = shell_quote(mirror.directory), shell_quote(source)
            promote = "" if mirror.is_promoted else f"dfs snapshot promote {here} && "
            commands = f"{promote}dfs mv -T {here} {there}"
            return f"{paths.shown(source)} is mirrored at another path; to fail over, run: {commands}"
    return f"{paths.shown(path)} is not a directory here, or has a symbolic link in its path; restore or create it"


def _why_mirrored(path: str, target: Target, *, or_above: bool = False) -> str:
    """The settings of the source would let clients and lifecycle rules change a mirror, or make its pulls fail."""
    for mirror in target.mirrors:
        overlaps = paths.is_below(path, mirror.directory) or (or_above and paths.is_below(mirror.directory, path))
        if overlaps and not mirror.is_promoted:
            promote = f"dfs snapshot promote {shell_quote(mirror.directory)}"
            return f"{paths.shown(mirror.directory)} is still a mirror; to fail over, run: {promote}"
    return ""


def _why_not_versioned(path: str, new: Versioning, old: Versioning | None, target: Target) -> str:
    if old is not None and weakens_lock(new, old):
        return f"it would weaken the object lock here: {versioning_text(old)}"
    for other, settings in target.settings.directories.items():
        if settings.versioning is not None and other != path and paths.overlap(other, path):
            return f"{paths.shown(other)} is versioned here, and versioned directories cannot be nested"
    return _why_mirrored(path, target, or_above=True)


def _why_ineffective(bucket: str, name: str | None, keys: Mapping[str, Step]) -> str:
    if name is None:
        return "it has no effect, because the key that set it is revoked"
    if name in keys and keys[name].action is Action.SKIP:
        return f"it has no effect, because its key {name} is not active"
    if name in keys and not keys[name].value.rights_at(bucket):
        return f"it has no effect, because the bucket is outside the directory of its key {name}"
    return ""


def _why_key_is_unusable(bucket: str, name: str, keys: Mapping[str, Step], blocked_grants: Collection[str]) -> str:
    if name not in keys:
        return f"its key {paths.shown(name)} is not in the file"
    if keys[name].action is Action.BLOCKED:
        return f"its key {name} is blocked"
    if any(paths.is_below(bucket, path) for path in blocked_grants):
        return f"the grant of its key {name} is blocked"
    if OWNER_RIGHTS not in keys[name].value.rights_at(bucket):
        return f"its key {name} needs the rights read, list and write"
    return ""


def _exceeds(directory: FileStatus, quota: Quota) -> bool:
    names = directory.file_count + directory.directory_count
    return 0 < quota.names < names or 0 < quota.stored_size < directory.stored_size


def _keeps_less(new: Schedules, old: Schedules) -> bool:
    """A schedule with another interval inherits the snapshots of the old one, and expires them at its own pace."""
    return any(
        keep < old_keep or keep * m.period_length_s(period) < old_keep * m.period_length_s(old_period)
        for period, keep in new.items()
        for old_period, old_keep in old.items()
        if m.period_kind(period) == m.period_kind(old_period)
    )


# --- descriptions


def _deletions(rules: Collection[lifecycle.Rule]) -> Iterator[str]:
    for rule in rules:
        under = f" under {paths.shown(rule.prefix)}" if rule.prefix else ""
        if rule.days:
            is_filtered = rule.tags or rule.has_size_filter
            files = f"the files{under} that match its filter" if is_filtered else f"all files{under}"
            when = f"from {utc_time(rule.date_ms)[:10]} on" if rule.date_ms else f"after {count_text(rule.days, 'day')}"
            yield f"DELETES {files} {when} (rule {rule.id!r})"
        if rule.noncurrent_days:
            beyond = f" beyond the newest {rule.noncurrent_count}" if rule.noncurrent_count else ""
            when = f"after {count_text(rule.noncurrent_days, 'day')}{beyond}"
            yield f"DELETES unlocked old versions{under} {when} (rule {rule.id!r})"
        if rule.upload_days:
            yield f"DELETES unfinished uploads{under} after {count_text(rule.upload_days, 'day')} (rule {rule.id!r})"


def _expiry_text(key: Key) -> str:
    return utc_time(key.expires_ms) if key.expires_ms else "never"


def _key_text(key: Key) -> str:
    owner = " as {}:{}".format(*key.owner) if key.owner else ""
    until = f" until {_expiry_text(key)}" if key.expires_ms else ""
    more = f" and {count_text(len(key.grants), 'more grant')}" if key.grants else ""
    return f"{key.rights} on {paths.shown(key.path)}{more}{owner}{until}"


def _grant_text(grant: Grant) -> str:
    return grant.rights + "".join(f" +group {gid}" for gid in grant.groups)


def _quota_text(quota: Quota) -> str:
    limits = (quota.names, count_text(quota.names, "name")), (quota.stored_size, size_text(quota.stored_size))
    return ", ".join(text for limit, text in limits if limit)


def _actor_text(key: str | None) -> str:
    return "a revoked key" if key is None else f"the key {key}"


_TEXTS: Final[Mapping[str, Callable[[Any], str]]] = {
    "quota": _quota_text,
    "schedules": lambda it: ", ".join(f"{keep} {period}" for period, keep in it.items()),
    "erasure": lambda it: f"{it.code} after {it.after_s:.12g} s",
    "versioning": versioning_text,
    "tags": lambda it: ", ".join(f"{key}={value}" for key, value in it.items()),
    "cors": lambda it: count_text(len(it), "rule"),
    "lifecycle": lambda it: f"{count_text(len(it.rules), 'rule')}, run as {_actor_text(it.key)}",
    "policy": lambda it: f"anonymous access as {_actor_text(it.key)}",
}
