"""The expiry pass, which applies the lifecycle rules of each bucket once a day.

A pass acts as the access key that set the rules. Its safety does not depend on timing or on its lock: the masters
delete an object only if neither the object nor the rules have changed since the pass read them (`ExpireObjects`,
`DeleteVersions`). The lock only keeps gateways from repeating each other's work. The progress of a pass is an extended
attribute of the bucket's directory, so any gateway can continue it.
"""

import hashlib
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import batched
from typing import Final

import msgspec
from msgspec.structs import replace

from dfs import paths
from dfs.client import DfsClient
from dfs.client.calls.batches import Outcome
from dfs.client.objects import KeyVersion, expire_objects, expire_versions
from dfs.client.status import file_time_ms
from dfs.errors import (
    AccessDenied,
    ConfigError,
    Conflict,
    DfsError,
    FileLocked,
    NoAttribute,
    NotFound,
    NotPermitted,
    ReadOnly,
)
from dfs.health.checks.buckets import may_configure
from dfs.net import messages as m
from dfs.net.directory_keys import is_stored
from dfs.net.parts import BUCKET_XATTRS, FileStatus, Kind, NewAttributes
from dfs.rules.formatting import rough_duration
from dfs.rules.upload_names import UPLOADS, id_of
from dfs.runtime.log import get_logger
from dfs.s3.bucket_settings import Setting, bucket_status, overlaps_versioning, settings_of
from dfs.s3.context import Settings
from dfs.s3.metrics import ExpiryCounters
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.lifecycle import DAY_MS, Rule, due_ms, enabled_rules, expiry_of
from dfs.s3.protocol.version_expiry import VersionScan
from dfs.s3.uploads import all_bases, expire_uploads, remove_upload, uploads_in

PROGRESS_XATTR: Final = BUCKET_XATTRS + "expiry"
PAGE_SIZE: Final = m.DELETE_ENTRIES_MAX  # objects that a pass holds in memory
CURSOR_LENGTH_MAX: Final = 256  # characters of a key that are stored; a shorter cursor only repeats some keys
CLOCK_LEAD_MAX_MS: Final = 15 * 60 * 1000  # by which the cluster time may be ahead of the gateway's clock

log = get_logger(__name__)


class Progress(msgspec.Struct, frozen=True, array_like=True):
    """The latest pass over a bucket. This is a stored format: add fields only at the end, with defaults."""

    completed_ms: int  # when the last complete pass ended, or else when the rules were first seen
    day_start_ms: int = 0  # of the day on which the latest pass began
    rules_digest: bytes = b""  # of the rules with which it began
    after: str | None = None  # the last key that it has handled; None if it has ended


# --- decisions


def expired_entries(
    rules: Sequence[Rule], root: str, objects: Iterable[tuple[str, FileStatus]], now_ms: int, day_ms: int
) -> Iterator[m.ExpiredEntry]:
    """Yield the listed objects that have expired, with the preconditions for deleting them."""
    for key, status in objects:
        is_directory = status.kind is Kind.DIRECTORY
        if is_directory and not is_stored(status.xattrs):
            continue  # an empty directory of another interface, which the trash could not restore
        if (expiry := expiry_of(rules, key, status, day_ms)) and expiry[0] <= now_ms:
            path, moved_before_ms = (
                paths.join(root, key.removesuffix("/")),
                (now_ms // day_ms - expiry[1].days) * day_ms,
            )
            yield m.ExpiredEntry(path, status.version, is_directory, status.ctime_us, moved_before_ms * 1000)


def is_upload_expired(rules: Iterable[Rule], key: str, directory: FileStatus, now_ms: int, day_ms: int) -> bool:
    """Whether to abort an upload. Its age counts from its last part, whose time is the cluster's, not a gateway's."""
    selecting = (rule for rule in rules if rule.upload_days and key.startswith(rule.prefix))
    return any(due_ms(directory, rule.upload_days, day_ms) <= now_ms for rule in selecting)


def prefixes_to_list(rules: Iterable[Rule], *, is_versioned: bool = False) -> list[str]:
    """Return disjoint prefixes, in key order, that cover all objects that the rules can expire."""
    found: list[str] = []
    acting = (it for it in rules if it.days or (is_versioned and (it.noncurrent_days or it.expires_markers)))
    for prefix in sorted(rule.prefix for rule in acting):
        if not found or not prefix.startswith(found[-1]):
            found.append(prefix)
    return found


def next_pass(progress: Progress, rules_digest: bytes, day_start_ms: int) -> Progress | None:
    """Return the pass to continue or begin, or None if today's pass with these rules is complete.

    An unfinished pass continues even if the rules have changed, so that frequent changes cannot starve the last keys.
    """
    if progress.after is not None:
        return progress
    if (progress.day_start_ms, progress.rules_digest) == (day_start_ms, rules_digest):
        return None
    return Progress(progress.completed_ms, day_start_ms, rules_digest, "")


# --- effects


def cluster_time_ms(node: DfsClient) -> int:
    """Return the time by which the masters date files. Raise `ConfigError` if this machine's clock is far behind it."""
    now_ms = file_time_ms(node)
    if (lead_ms := now_ms - int(time.time() * 1000)) > CLOCK_LEAD_MAX_MS:
        raise ConfigError(
            f"the cluster time is {rough_duration(lead_ms)} ahead of the gateway's clock, so nothing expires; correct "
            "the gateway's clock, or the cluster time with `dfs admin reset-time`"
        )
    return now_ms


def expire_idle_uploads(node: DfsClient, root: str, expiry_s: float) -> None:
    """Delete the uploads of all buckets, with or without rules, that got no new part for `expiry_s`."""
    try:
        expire_uploads(node, root, cluster_time_ms(node) - round(expiry_s * 1000))
    except DfsError as error:
        log.warning("upload_expiry_failed", directory=root, reason=error.message)


@dataclass(frozen=True, slots=True)
class _Bucket:
    """A bucket with lifecycle rules, as it was read at one time."""

    path: str
    setting: Setting
    stored_rules: bytes  # the value of the attribute, which also names the directory's inode and the access key
    progress: Progress | None

    @property
    def rules(self) -> tuple[Rule, ...]:
        return enabled_rules(self.setting.content)


class Expiry:
    """Applies the lifecycle rules of the buckets in `settings.root`. `node` holds the cluster secret. Not thread-safe.

    Only tests pass `now_ms`, which replaces the cluster time, and `day_ms`.
    """

    def __init__(
        self,
        node: DfsClient,
        settings: Settings,
        counters: ExpiryCounters,
        *,
        now_ms: Callable[[], int] | None = None,
        day_ms: int = DAY_MS,
    ) -> None:
        self._node, self._settings, self._counters = node, settings, counters
        self._now_ms, self._day_ms = now_ms or partial(cluster_time_ms, node), day_ms

    def run_once(self) -> None:
        """Complete today's pass over every bucket that no other gateway is working on. Failures are logged."""
        root = self._settings.root
        try:
            oldest_ms = self._now_ms()
            for entry in self._node.list(root):
                if entry.kind is Kind.DIRECTORY:
                    oldest_ms = min(oldest_ms, self._visit(paths.join(root, entry.path)) or oldest_ms)
            self._counters.last_pass_ms = oldest_ms
        except DfsError as error:
            self._fail(root, error.message)

    def _visit(self, path: str) -> int | None:
        """Run a bucket's pass if it is due. Return when its last complete pass ended, or None if it has no rules."""
        try:
            if (bucket := self._read(path)) is None:
                return None
            if self._next_pass(bucket) is not None:
                self._try_passes(bucket)
                bucket = self._read(path)
        except DfsError as error:
            self._fail(path, error.message)
            return self._counters.last_pass_ms
        if bucket is None:
            return None
        return bucket.progress.completed_ms if bucket.progress else self._counters.last_pass_ms

    def _try_passes(self, found: _Bucket) -> None:
        try:
            with self._node.lock(paths.at_inode(found.setting.inode), timeout_s=0):
                for _ in range(2):  # the rest of an earlier pass, and today's
                    bucket = self._read(found.path)
                    if bucket and bucket.setting == found.setting and (progress := self._next_pass(bucket)):
                        self._run_pass(bucket, progress)
        except FileLocked:
            pass
        except (Conflict, NotFound) as error:  # the rules or the bucket have changed, or the lock was lost
            log.info("expiry_interrupted", directory=found.path, reason=error.message)
        except (DfsError, S3Error) as error:
            self._fail(found.path, error.message)

    def _next_pass(self, bucket: _Bucket) -> Progress | None:
        now_ms, digest = self._now_ms(), hashlib.blake2b(bucket.stored_rules, digest_size=16).digest()
        return next_pass(bucket.progress or Progress(now_ms), digest, now_ms - now_ms % self._day_ms)

    def _run_pass(self, bucket: _Bucket, progress: Progress) -> None:
        if bucket.progress is None:
            self._save(bucket.setting.inode, progress)  # the metric then covers a bucket whose first pass keeps failing
        with self._node.as_key(self._active_key(bucket)) as client:
            self._abort_uploads(client, bucket)
            expire = self._expire_versions if overlaps_versioning(client, bucket.path) else self._expire_objects
            for after in expire(client, bucket, progress.after or ""):
                self._save(bucket.setting.inode, replace(progress, after=after[:CURSOR_LENGTH_MAX]))
        self._save(bucket.setting.inode, replace(progress, completed_ms=self._now_ms(), after=None))

    def _active_key(self, bucket: _Bucket) -> m.KeyRecord:
        with suppress(NotFound):
            key = self._node.keys.get(bucket.setting.key_id)
            if key.status(self._node.keys.now_ms()) == "active" and may_configure(key, bucket.path):
                return key
        raise AccessDenied(
            "the access key that set the lifecycle rules is no longer valid, or has lost rights on the bucket; set "
            "them with another key"
        )

    def _expire_objects(self, client: DfsClient, bucket: _Bucket, after: str) -> Iterator[str]:
        """Delete the expired objects after a key, a page at a time. Yield the last key of each page that is full."""
        tree = client.objects(bucket.path)
        for prefix in prefixes_to_list(bucket.rules):
            while True:
                page = tree.list_keys(prefix, after=after, limit=PAGE_SIZE, hidden=UPLOADS)
                self._delete_objects(client, bucket, page.objects)
                if not page.has_more:
                    break
                yield (after := page.last)

    def _expire_versions(self, client: DfsClient, bucket: _Bucket, after: str) -> Iterator[str]:
        """`_expire_objects` for a bucket with versions. A pass resumes only between keys, to count their versions."""
        tree = client.objects(bucket.path)
        for prefix in prefixes_to_list(bucket.rules, is_versioned=True):
            scan, cursor = VersionScan(bucket.rules, self._now_ms(), self._day_ms), (after, "")
            while True:
                page = tree.list_versions(prefix, after=cursor, limit=PAGE_SIZE, hidden=UPLOADS)
                current = [(it.key, it.status) for it in page.versions if it.is_latest and not it.stamp.is_marker]
                self._delete_objects(client, bucket, current)
                for batch in batched(scan.expired(page), PAGE_SIZE):
                    self._delete_versions(client, bucket, batch)
                if not page.has_more:
                    break
                cursor = page.last
                yield (after := scan.finished_key or after)

    def _delete_objects(self, client: DfsClient, bucket: _Bucket, listed: Iterable[tuple[str, FileStatus]]) -> None:
        if entries := tuple(expired_entries(bucket.rules, bucket.path, listed, self._now_ms(), self._day_ms)):
            self._active_key(bucket)  # the masters would still accept the write right alone, or a grant in the bucket
            outcomes = expire_objects(client, bucket.path, entries, bucket.stored_rules, self._settings.skip_trash)
            if count := self._count_deleted(bucket, outcomes):
                log.info("objects_expired", directory=bucket.path, count=count)

    def _delete_versions(self, client: DfsClient, bucket: _Bucket, expired: Iterable[KeyVersion]) -> None:
        entries = tuple(
            m.DeletedVersion(paths.join(bucket.path, key), status.version, False, stamp.version_id, status.ctime_us)
            for key, status, stamp, _ in expired
        )
        self._active_key(bucket)
        outcomes = expire_versions(client, bucket.path, entries, bucket.stored_rules, self._settings.skip_trash)
        # A version may have been locked since the listing, and those of a mirror expire at its source.
        if count := self._count_deleted(bucket, outcomes, NotPermitted.code, ReadOnly.code):
            log.info("noncurrent_versions_expired", directory=bucket.path, count=count)

    def _count_deleted(self, bucket: _Bucket, outcomes: Sequence[Outcome], *expected_codes: str) -> int:
        failures = [it for it in outcomes if isinstance(it, DfsError)]
        for failure in failures:
            if failure.code not in (Conflict.code, NotFound.code, *expected_codes):
                self._fail(bucket.path, failure.message)
        self._counters.objects += (count := len(outcomes) - len(failures))
        return count

    def _abort_uploads(self, client: DfsClient, bucket: _Bucket) -> None:
        if not any(rule.upload_days for rule in bucket.rules):
            return
        now_ms = self._now_ms()
        for base in sorted(all_bases(self._node, bucket.path)):
            for status, upload in uploads_in(client, base):
                if is_upload_expired(bucket.rules, upload.key, status, now_ms, self._day_ms):
                    if (current := self._read(bucket.path)) is None or current.setting != bucket.setting:
                        raise Conflict("the lifecycle rules have changed")
                    self._active_key(bucket)
                    remove_upload(client, base, paths.join(base, f"{UPLOADS}/{status.path}"))
                    self._counters.uploads += 1
                    log.info("upload_expired", directory=base, key=upload.key, upload_id=id_of(status.path))

    def _read(self, path: str) -> _Bucket | None:
        """Return a bucket if it has rules. Otherwise remove the progress that earlier rules have left."""
        try:
            status = bucket_status(self._node, path)
        except NotFound:
            return None
        xattrs, progress = dict(status.xattrs), None
        if (setting := settings_of(status).get("lifecycle")) is None:
            if PROGRESS_XATTR in xattrs:
                self._save(status.inode, None)
            return None
        with suppress(msgspec.MsgspecError, UnicodeDecodeError):
            progress = msgspec.msgpack.decode(xattrs.get(PROGRESS_XATTR, b""), type=Progress)
        return _Bucket(path, setting, xattrs[m.RULES_XATTR], progress)

    def _save(self, inode: int, progress: Progress | None) -> None:
        value = None if progress is None else msgspec.msgpack.encode(progress)
        with suppress(NoAttribute):
            self._node.set_attributes(paths.at_inode(inode), NewAttributes(xattrs=((PROGRESS_XATTR, value),)))

    def _fail(self, path: str, reason: str) -> None:
        self._counters.failures += 1
        log.warning("expiry_failed", directory=path, reason=reason)
