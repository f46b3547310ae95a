"""The API for S3 buckets: the marks in listings, the details of an object, and the settings of a bucket.

Settings are read and stored with the cluster secret, as in the gateway, so this module checks the session's rights.
"""

import hashlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice

import msgspec

from dfs import paths
from dfs.client import DfsClient
from dfs.client.object_metadata import portable
from dfs.client.object_metadata.record import metadata_of
from dfs.client.status import entry_status
from dfs.documents import Json, file_json
from dfs.errors import NotFound
from dfs.health.checks.buckets import may_configure, why_inactive
from dfs.health.observation import BucketSetting
from dfs.http.auditing import ForwardingClient
from dfs.net.messages import KeyRecord
from dfs.net.parts import FileStatus, Kind
from dfs.s3.bucket_settings import BucketSettings, Setting, SettingKind, bucket_status, settings_of
from dfs.s3.protocol import cors, lifecycle
from dfs.s3.protocol.bucket_policy import Policy, stored_policy
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.metadata import etag_of, stored_headers
from dfs.s3.setting_survey import ACTING, ENTRIES_MAX, gateway_roots, settings_of_keys
from dfs.web import bucket_presets as presets
from dfs.web.bucket_marks import Effects
from dfs.web.calls import Call, Routes, for_operator
from dfs.web.errors import WebError, bad_request


class _Change(msgspec.Struct, forbid_unknown_fields=True):
    """`version` is that of the settings that the page showed. `key` is the ID of the key that the operator chose."""

    version: str
    key: str = ""
    access: str = ""
    prefix: str = ""
    origins: str = ""
    days: str = ""
    removed_id: str = ""


class Buckets:
    """Thread-safe. `node` holds the cluster secret. `on_change` is called after a setting has changed."""

    def __init__(self, node: DfsClient, on_change: Callable[[], None]) -> None:
        self._node, self._on_change = ForwardingClient(node, None), on_change

    def close(self) -> None:
        self._node.close()

    def routes(self) -> Routes:
        return {
            ("GET", "/api/marks"): lambda call: self.annotate(call, call.client.stat(call.path), ()),
            ("GET", "/api/object"): self._describe_object,
            ("GET", "/api/bucket"): self._describe_bucket,
            ("POST", "/api/bucket/access"): partial(self._change, "policy"),
            ("POST", "/api/bucket/cors"): partial(self._change, "cors"),
            ("POST", "/api/bucket/expiry"): partial(self._change, "lifecycle"),
            ("GET", "/api/keys/settings"): for_operator(self._settings_of_key),
        }

    # --- listings

    def annotate(self, call: Call, status: FileStatus, entries: Sequence[FileStatus]) -> Json:
        """Return the marks of a path and, by name, of its entries, and whether it is a bucket that the session owns."""
        roots = gateway_roots(self._node)
        around = list(self._buckets_around(status.path, roots))
        marks = {entry.path: _mark(around, paths.join(status.path, entry.path), entry) for entry in entries}
        if status.path in roots and (names := {it.path for it in entries if it.kind is Kind.DIRECTORY}):
            for entry in islice(self._node.list(status.path, after=min(names)[:-1], with_xattrs=True), ENTRIES_MAX):
                if entry.path in names:
                    names.remove(entry.path)
                    path = paths.join(status.path, entry.path)
                    marks[entry.path] = _mark([*around, self._effects(path, entry)], path, entry)
                if not names:
                    break
        key, is_owned = call.session.current_key(), False
        if paths.parent(status.path) in roots and (key is None or may_configure(key, status.path)):
            is_owned = _is_bucket(bucket_status(self._node, status.path), roots)

        def is_granted(path: str) -> bool:
            """The mark of an ancestor of a grant would tell of files that the key cannot see."""
            return key is None or bool(key.grants.rights_at(path))

        return {
            "self": _mark(around, status.path, status) if is_granted(status.path) else None,
            "entries": {name: it for name, it in marks.items() if it and is_granted(paths.join(status.path, name))},
            "is_configurable": is_owned,
        }

    def _buckets_around(self, path: str, roots: Sequence[str]) -> Iterator[Effects]:
        """Yield the buckets that contain a path. There are several if the root of a gateway is inside a bucket."""
        for root in roots:
            if path != root and paths.is_below(path, root):
                name = path.removeprefix(root).lstrip("/").partition("/")[0]
                if name != paths.SNAPSHOTS:
                    with suppress(NotFound):
                        yield self._effects(bucket := paths.join(root, name), bucket_status(self._node, bucket))

    def _effects(self, path: str, status: FileStatus) -> Effects:
        acting = {kind: it for kind, it in settings_of(status).items() if kind in ACTING}
        active = {kind: it.content for kind, it in acting.items() if not self._why_inactive(path, kind, it)}
        policy = stored_policy(active["policy"], paths.basename(path)) if "policy" in active else Policy({})
        with suppress(KeyError, S3Error):  # a gateway applies no rules that it cannot parse
            return Effects(path, policy, lifecycle.enabled_rules(active["lifecycle"]))
        return Effects(path, policy, ())

    def _key_of(self, setting: Setting) -> KeyRecord | None:
        with suppress(NotFound):
            return self._node.keys.get(setting.key_id) if setting.key_id else None
        return None

    def _why_inactive(self, path: str, kind: str, setting: Setting) -> str:
        return why_inactive(BucketSetting(path, kind, self._key_of(setting), self._node.keys.now_ms()))

    def _describe_object(self, call: Call) -> Json:
        """Return what HeadObject and GetObjectTagging would."""
        with call.client.open(call.path) as file:  # which needs the read right
            status = entry_status(call.client, file.status.path, with_xattrs=True)
        metadata, around = metadata_of(status), list(self._buckets_around(status.path, gateway_roots(self._node)))
        headers = stored_headers(status.path, metadata)
        return {
            "self": file_json(status, call.path),
            "etag": etag_of(status, metadata),
            "headers": {name: text.encode("latin-1").decode(errors="replace") for name, text in headers.items()},
            "tags": portable.of_status(status).tags,
            "mark": _mark(around, status.path, status),
        }

    # --- settings

    def _bucket(self, call: Call) -> FileStatus:
        path, key = call.client.stat(call.path).path, call.session.current_key()
        status = bucket_status(self._node, path)  # a symbolic link can lead to where the key has other rights
        if key is not None and not may_configure(key, status.path):
            message = "the settings of a bucket need the rights read, list and write on the whole bucket"
            raise WebError(403, "access_denied", message)
        if not _is_bucket(status, gateway_roots(self._node)):
            raise bad_request(f"{paths.shown(path)} is not a bucket, which is a directory in the root of a gateway")
        return status

    def _owners(self, path: str) -> list[KeyRecord]:
        now_ms = self._node.keys.now_ms()
        return [key for key in self._node.keys.list() if key.status(now_ms) == "active" and may_configure(key, path)]

    def _describe_bucket(self, call: Call) -> Json:
        status = self._bucket(call)
        table, name = settings_of(status), paths.basename(status.path)
        content = {kind: setting.content for kind, setting in table.items()}

        def actor(kind: SettingKind) -> Json:
            if (setting := table.get(kind)) is None:
                return {}
            key = self._key_of(setting)
            return {"key": key and _key_json(key), "problem": self._why_inactive(status.path, kind, setting)}

        policy = actor("policy") | presets.describe_policy(content.get("policy"), name)
        if (stored := table.get("policy")) and not stored_policy(stored.content, name).effects:
            policy |= presets.describe_policy(stored.content, stored.bucket or name) | {"is_renamed": True}
        return {
            "path": status.path,
            "version": _version(status),
            "policy": policy,
            "cors": presets.describe_cors(content.get("cors")),
            "lifecycle": {"rules": presets.describe_rules(content.get("lifecycle"))} | actor("lifecycle"),
            "keys": None if call.session.key else [_key_json(key) for key in self._owners(status.path)],
        }

    def _change(self, kind: SettingKind, call: Call) -> Json:
        change, status = call.body(_Change), self._bucket(call)
        if change.version != _version(status):
            raise WebError(409, "conflict", "the settings of the bucket have changed; open them again")
        name, old = paths.basename(status.path), settings_of(status).get(kind)
        content = _new_content(kind, change, name, None if old is None else old.content)
        settings = BucketSettings(self._node, paths.parent(status.path))
        if content is None:
            settings.delete(name, kind, status.inode)
        else:
            if old and change.removed_id and kind == "lifecycle":
                key_id = old.key_id  # removing one rule must not put the others of an invalid key into effect
            else:
                key_id = call.session.key_id or (b"" if kind == "cors" else self._chosen_key(change, status.path))
            settings.store(name, kind, Setting(key_id, status.inode, content))
        self._on_change()
        return {"path": status.path}

    def _chosen_key(self, change: _Change, path: str) -> bytes:
        if change.key not in [key.key_id.hex() for key in self._owners(path)]:
            raise bad_request(
                "this setting acts as an access key; choose or create one with the rights read, list and write on the "
                "whole bucket"
            )
        return bytes.fromhex(change.key)

    def _settings_of_key(self, call: Call) -> Json:
        """Return the settings that would stop working without the key `id`."""
        found = settings_of_keys(self._node, {call.key_id})
        return {"entries": [{"path": it.bucket, "kind": it.kind} for it in found]}


def _new_content(kind: SettingKind, change: _Change, bucket: str, old: bytes | None) -> bytes | None:
    """Return a setting after a change, or None to delete it. A change of the lifecycle adds or removes one rule."""
    if kind == "policy":
        return None if change.access == "private" else presets.policy_content(change.access, bucket, change.prefix)
    if kind == "cors":
        return presets.cors_content(cors.parse_origins(change.origins)) if change.origins else None
    if change.removed_id:
        return old and lifecycle.without_rule(old, change.removed_id)
    return presets.with_expiry(old, change.prefix, change.days)


def _key_json(key: KeyRecord) -> Json:
    return {"id": key.key_id.hex(), "name": key.name, "expires_ms": key.expires_ms or None}


def _is_bucket(status: FileStatus, roots: Sequence[str]) -> bool:
    """The default root is not recorded, so it counts only if no other is, or for a directory that has settings."""
    is_live = paths.SNAPSHOTS not in status.path.split("/") and status.path != paths.ROOT
    served = roots if len(roots) == 1 or settings_of(status) else [root for root in roots if root != paths.ROOT]
    return status.kind is Kind.DIRECTORY and is_live and paths.parent(status.path) in served


def _mark(buckets: Sequence[Effects], path: str, status: FileStatus) -> Json | None:
    """Combine the marks of nested buckets, so that none hides another."""
    marks = [mark for bucket in buckets if (mark := bucket.mark(path, status))]
    return (
        {name: min((it[name] for it in marks if it[name]), default=marks[0][name]) for name in marks[0]}
        if marks
        else None
    )


def _version(status: FileStatus) -> str:
    return hashlib.sha256(msgspec.msgpack.encode((status.inode, sorted(settings_of(status).items())))).hexdigest()[:32]
