"""Read the settings of a cluster, and perform the steps of a plan. The client needs the cluster secret.

Buckets are found by listing `/` and each `--root` that a gateway has used. The bucket settings of a directory that was
moved out of these are not saved.
"""

import os
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, cast

from msgspec.structs import replace

from dfs import paths
from dfs.admin.health_collector import check_keys_are_usable
from dfs.admin.site_settings.bucket_forms import STORED_KINDS, saved_form, stored_form
from dfs.admin.site_settings.document import (
    EPOCH,
    MILLISECOND,
    Directory,
    Erasure,
    Grant,
    Key,
    Lifecycle,
    Policy,
    Quota,
    SiteSettings,
    Versioning,
)
from dfs.admin.site_settings.plan import GRANT, KEY, KEY_FILE, TOMBSTONE, Step, Target, key_file_name, name_by_id
from dfs.admin.site_settings.versioning import default_retention, saved_versioning
from dfs.client import DfsClient
from dfs.config import ClusterConfig
from dfs.errors import AccessDenied, ConfigError, Conflict, LinkLoop, LocalError, NotADirectory, NotFound
from dfs.health.survival import reported_layout
from dfs.net import messages as m
from dfs.net.key_file import KeyFile
from dfs.net.parts import FileStatus, Kind
from dfs.s3.bucket_settings import BucketSettings, Setting, bucket_status, settings_of
from dfs.s3.key_binding import is_own_key
from dfs.s3.setting_survey import record_root, root_entries

TOMBSTONE_EXPIRY_MS: Final = 60_000  # limits the use of a tombstone if the command ends before it is revoked


def read_settings(node: DfsClient) -> SiteSettings:
    """Return the settings to save."""
    _check_client(node)
    return _read(node, {})[0]


def observe(node: DfsClient, saved: SiteSettings, key_dir: Path | None, config: ClusterConfig | None) -> Target:
    """Return the facts for the plan that applies `saved`."""
    _check_client(node)
    named = {*saved.directories, *(path for key in saved.keys.values() for path in key.all_grants)}
    mirrors = [*node.snapshots.mirrors()]
    named.update(source for mirror in mirrors if (source := mirror.source.partition(":")[2]))
    directories = {path: status for path in named if (status := _directory(node, path))}
    settings, records = _read(node, directories)
    servers = reported_layout(node.cluster_status())
    key_problem = ""
    try:
        check_keys_are_usable(node, config)
    except Conflict as error:
        key_problem = error.message
    key_files = None if key_dir is None else _key_files(node, key_dir, saved.keys, records)
    key_ids = {name: record.key_id for name, record in records.items()}
    reduced = {name for name, record in records.items() if record.reductions}
    return Target(settings, node.keys.now_ms(), directories, mirrors, servers, key_problem, key_files, key_ids, reduced)


def _check_client(node: DfsClient) -> None:
    if node.access.uses_key:
        raise AccessDenied("saving and applying settings needs the cluster secret; use --config CLUSTER_INI")


def _read(node: DfsClient, statuses: Mapping[str, FileStatus]) -> tuple[SiteSettings, dict[str, m.KeyRecord]]:
    """Return the settings, and the keys that are not revoked. `statuses` may be buckets of an unknown root."""
    buckets = {node.realpath(path): table for path, it in root_entries(node) if (table := settings_of(it))}
    buckets |= {path: settings_of(status) for path, status in statuses.items()}
    records, now_ms = node.keys.list(), node.keys.now_ms()  # after the buckets, so that all their keys are listed
    current = {record.name: record for record in records if record.state is not m.KeyState.REVOKED}
    named = {record.name: record for record in records} | current
    reused = (it for it in records if named[it.name] is not it and is_own_key(it.name, it.key_id))
    named = {name_by_id(it.key_id.hex()): it for it in reused} | named  # a gateway must go on refusing their IDs
    keys = {name: _key(record, now_ms) for name, record in named.items()}
    key_names = {record.key_id: name for name, record in current.items()}
    found = defaultdict(Directory, {path: saved_form(table, key_names) for path, table in buckets.items()})
    for quota in node.quotas.list():
        found[quota.path] = replace(found[quota.path], quota=Quota(quota.names, quota.stored_size))
    for it in node.snapshots.schedules():
        schedules = {**(found[it.directory].schedules or {}), it.period: it.keep}
        found[it.directory] = replace(found[it.directory], schedules=schedules)
    for policy in node.erasure.list():
        if not policy.is_missing:
            found[policy.path] = replace(found[policy.path], erasure=Erasure(policy.code, policy.after_s))
    for root in node.versioning.list():
        if not root.is_mirrored:
            found[root.path] = replace(found[root.path], versioning=saved_versioning(root))
    return SiteSettings(keys, {path: it for path, it in found.items() if it != Directory()}), current


def _key(record: m.KeyRecord, now_ms: int) -> Key:
    expires = EPOCH + record.expires_ms * MILLISECOND if record.expires_ms else None
    grants = {it.path: Grant(",".join(m.KeyRights(it.rights).names), tuple(sorted(it.groups))) for it in record.grants}
    first, status = grants.pop(record.root), cast(Any, record.status(now_ms))
    key_id = record.key_id.hex() if is_own_key(record.name, record.key_id) else ""
    return Key(
        record.root,
        first.rights,
        status,
        expires,
        record.owner,
        key_id,
        first.groups,
        grants if record.granted else None,
    )


def _directory(node: DfsClient, path: str) -> FileStatus | None:
    """Refuse symbolic links, with which a user could redirect a key or a setting to any other directory."""
    with suppress(NotFound, NotADirectory, LinkLoop):
        status = bucket_status(node, path)
        if status.kind is Kind.DIRECTORY and status.path == path:
            return status
    return None


def _key_files(
    node: DfsClient, key_dir: Path, names: Iterable[str], records: Mapping[str, m.KeyRecord]
) -> dict[str, bool]:
    found = {}
    for name in names:
        if os.path.lexists(path := key_dir / key_file_name(name)):
            found[name] = False
            with suppress(ConfigError):
                held = KeyFile.load(path, check_mode=False).key
                found[name] = name in records and held == node.keys.key_file(records[name]).key
    return found


class Applier:
    """Performs the changes of a plan that was made for `target`."""

    def __init__(self, node: DfsClient, target: Target, key_dir: Path | None) -> None:
        self._node, self._target, self._key_dir = node, target, key_dir
        self._key_ids = dict(target.key_ids)

    def apply(self, step: Step) -> None:
        node, value = self._node, step.value
        if step.kind == KEY_FILE:
            self._write_key_file(step.name)
            return
        if step.kind == TOMBSTONE:
            key_id, expires_ms = bytes.fromhex(value.id), node.keys.now_ms() + TOMBSTONE_EXPIRY_MS
            node.keys.create(step.name, paths.ROOT, "list", expires_ms=expires_ms, key_id=key_id)
            node.keys.revoke(step.name, key_id=key_id)
            return
        path = value.path if step.kind in (KEY, GRANT) else step.name
        inode = self._target.directories[path].inode
        if (status := _directory(node, path)) is None or status.inode != inode:
            raise Conflict(f"{paths.shown(path)} was moved or replaced after the plan was made")
        if step.kind == KEY:
            self._create_key(step.name, value)
        elif step.kind == GRANT:
            self._key_id(value.key)  # if its creation failed, another key may have the name
            node.keys.grant(value.key, path, value.grant.rights, groups=value.grant.groups)
        elif step.kind == "quota":
            node.quotas.set(path, names=value.names or None, stored_size=value.stored_size or None)
        elif step.kind == "schedules":
            self._set_schedules(path, value)
        elif step.kind == "erasure":
            node.erasure.set(path, value.code, after_s=value.after_s)
        elif step.kind == "versioning":
            self._set_versioning(path, inode, value)
        else:
            kind, root, bucket = STORED_KINDS[step.kind], paths.parent(path), paths.basename(path)
            key_id = self._key_id(value.key) if isinstance(value, Policy | Lifecycle) and value.key else b""
            record_root(node, root)  # so that the settings are saved and checked before a gateway has run here
            BucketSettings(node, root).store(bucket, kind, Setting(key_id, inode, stored_form(kind, value, bucket)))

    def _create_key(self, name: str, key: Key) -> None:
        keys, key_id = self._node.keys, bytes.fromhex(key.id)
        with suppress(NotFound):
            if key_id:
                keys.get(key_id)
                key_id = b""  # the masters accept an ID only once
        record = keys.create(name, key.path, key.rights, expires_ms=key.expires_ms, owner=key.owner, key_id=key_id)
        self._key_ids[name] = record.key_id

    def _set_schedules(self, path: str, keeps: Mapping[str, int]) -> None:
        options = {period: keep for period, keep in keeps.items() if period in m.SCHEDULE_PERIODS}
        for period in keeps.keys() - m.SCHEDULE_PERIODS:
            options |= {"every_s": m.period_length_s(period), "keep": keeps[period]}
        self._node.snapshots.set_schedule(path, **options)

    def _set_versioning(self, path: str, inode: int, saved: Versioning) -> None:
        """There is no bypass, so the masters protect a retention that was raised after the plan was made."""
        self._node.versioning.set(
            path,
            m.VersioningState[saved.state.upper()],
            keep_s=saved.keep_s,
            keep_count=saved.keep_count,
            enable_locks=saved.object_lock,
            retention=default_retention(saved),
            allow_compliance_days=saved.allow_compliance_days,
            inode=inode,
        )

    def _key_id(self, name: str) -> bytes:
        if name not in self._key_ids:
            raise Conflict(f"the key {name} was not created")
        return self._key_ids[name]

    def _write_key_file(self, name: str) -> None:
        assert self._key_dir is not None, "a plan has key files only with a directory for them"
        record = self._node.keys.get(self._key_id(name))
        try:
            self._node.keys.key_file(record).write(self._key_dir / key_file_name(name))
        except ConfigError as error:  # it concerns only this key
            raise LocalError(error.message) from None
