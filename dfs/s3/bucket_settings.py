"""The stored settings of buckets: the policy, the CORS rules, the lifecycle rules and the tags.

Each is an extended attribute of the bucket's directory, so gateways share no state and a change of one setting cannot
undo a concurrent change of another. Access keys can neither see nor set these attributes. A setting records the inode
of its directory, so a copy of the directory inherits nothing. A snapshot restore leaves the settings as they are.
"""

import threading
import time
import zlib
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, Literal, get_args

import msgspec

from dfs import paths
from dfs.client import DfsClient
from dfs.client.status import entry_status
from dfs.errors import InvalidName, LinkLoop, NoAttribute, NotADirectory, NotFound
from dfs.http.messages import require_thread
from dfs.net.parts import BUCKET_XATTRS, FileStatus, Kind, NewAttributes

SettingKind = Literal["policy", "cors", "lifecycle", "tagging"]
# "suspended" has no content and no effect. It records that versioning was suspended without being enabled.
StoredKind = Literal[SettingKind, "suspended"]
CACHE_AGE_MAX_S: Final = 1.0
CACHED_MAX: Final = 1024  # buckets per worker
_KINDS: Final[Mapping[str, StoredKind]] = {BUCKET_XATTRS + kind: kind for kind in get_args(StoredKind)}


class Setting(msgspec.Struct, frozen=True, array_like=True):
    """A setting, and the access key that made it. This is a stored format: add fields only at the end, with defaults.

    The attribute is compressed with zlib, because all attributes of a directory must fit into 16 KiB.

    `bucket` is the name that the bucket had when its policy was stored. A policy without it is from release 0.7.0 or
    earlier, where its author meant a Deny only for anonymous requests, and it keeps that meaning.
    """

    key_id: bytes
    inode: int
    content: bytes
    bucket: str = ""


type SettingTable = Mapping[StoredKind, Setting]


def bucket_status(node: DfsClient, path: str) -> FileStatus:
    """Return the current status of a bucket's directory with its extended attributes, without following a link."""
    return entry_status(node, path, with_xattrs=True)


def overlaps_versioning(client: DfsClient, path: str) -> bool:
    """Whether a bucket, or a directory above or inside it, is versioned."""
    return client.versioning.effective(path) is not None or any(client.versioning.list(path))


def settings_of(status: FileStatus) -> SettingTable:
    """Return the valid settings in a status that was read with the cluster secret and with its extended attributes."""
    found: dict[StoredKind, Setting] = {}
    for name, value in status.xattrs if status.kind is Kind.DIRECTORY else ():
        if name in _KINDS:
            with suppress(zlib.error, msgspec.MsgspecError):
                setting = msgspec.msgpack.decode(zlib.decompress(value), type=Setting)
                if setting.inode == status.inode:
                    found[_KINDS[name]] = setting
    return found


class BucketSettings:
    """The settings of the buckets in `root`. `node` holds the cluster secret. Thread-safe.

    A bucket that does not exist has no settings.
    """

    def __init__(self, node: DfsClient, root: str) -> None:
        self._node, self._root = node, root
        self._cached: dict[str, tuple[float, SettingTable]] = {}  # with the time at which the lookup began
        self._lock = threading.Lock()

    def read(self, bucket: str) -> SettingTable:
        """Return the current settings."""
        require_thread()
        began_s = time.monotonic()
        try:
            paths.check_name(bucket)
            found = settings_of(bucket_status(self._node, paths.join(self._root, bucket)))
        except InvalidName, NotFound, NotADirectory, LinkLoop:
            found = {}
        with self._lock:
            if bucket not in self._cached or self._cached[bucket][0] <= began_s:
                self._cached.pop(bucket, None)
                self._cached[bucket] = began_s, found
            if len(self._cached) > CACHED_MAX:
                del self._cached[next(iter(self._cached))]
        return found

    def cached(self, bucket: str) -> SettingTable:
        """Return settings that were current at most `CACHE_AGE_MAX_S` ago."""
        entry = self._cached.get(bucket)
        return entry[1] if entry and time.monotonic() - entry[0] < CACHE_AGE_MAX_S else self.read(bucket)

    def last_known(self, bucket: str) -> SettingTable:
        """Return the result of the last lookup, however old, or nothing. This never blocks."""
        entry = self._cached.get(bucket)
        return entry[1] if entry else {}

    def store(self, bucket: str, kind: StoredKind, setting: Setting) -> None:
        """Store a setting; raise `Conflict` if the bucket is no longer the directory that the setting names."""
        if kind == "policy":
            setting = msgspec.structs.replace(setting, bucket=bucket)
        self._set(bucket, kind, setting.inode, zlib.compress(msgspec.msgpack.encode(setting)))

    def delete(self, bucket: str, kind: StoredKind, inode: int) -> None:
        with suppress(NoAttribute):
            self._set(bucket, kind, inode, None)

    def _set(self, bucket: str, kind: StoredKind, inode: int, value: bytes | None) -> None:
        new = NewAttributes(xattrs=((BUCKET_XATTRS + kind, value),))
        self._node.set_attributes(paths.join(self._root, bucket), new, follow_symlinks=False, inode=inode)
        self.read(bucket)  # this worker uses the new setting at once
