"""The state that the operations of one admitted request share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from dfs import paths
from dfs.client import DfsClient
from dfs.client.namespace import core_of
from dfs.client.objects import ObjectTree
from dfs.errors import Conflict, LimitExceeded, LinkLoop, NotADirectory, NotFound
from dfs.feature_level import LEVEL_BUCKET_SETTINGS
from dfs.net.parts import FileStatus, Kind
from dfs.s3.accounts import Account
from dfs.s3.bucket_settings import BucketSettings, Setting, SettingKind, may_configure
from dfs.s3.credentials import Credential
from dfs.s3.protocol.documents import element, fields
from dfs.s3.protocol.errors import S3Error, not_implemented
from dfs.s3.protocol.payload import Payload
from dfs.s3.protocol.request import S3Request
from dfs.s3.public_access import PublicAccess


@dataclass(frozen=True, slots=True)
class Settings:
    """`root` is the directory whose subdirectories are the buckets; its path has no symbolic links."""

    root: str
    skip_trash: bool = False
    server_names: tuple[str, ...] = ()  # the gateway's own DNS names
    logs_requests: bool = True
    domains: tuple[str, ...] = ()  # a request to BUCKET.DOMAIN is virtual-hosted
    cors_origins: tuple[str, ...] = ()  # that may use the buckets without CORS rules
    credentials: tuple[Credential, ...] = ()  # that the operator chose


@dataclass(slots=True)
class Context:
    request: S3Request
    account: Account
    payload: Payload
    settings: Settings
    buckets: BucketSettings
    public: PublicAccess
    is_anonymous: bool = False  # if so, `account` is that of the key that set the bucket policy

    @property
    def client(self) -> DfsClient:
        return self.account.client

    @property
    def bucket(self) -> ObjectTree:
        return self.bucket_named(self.request.bucket)

    def bucket_named(self, name: str) -> ObjectTree:
        return self.client.objects(paths.join(self.settings.root, name))

    def find(self) -> FileStatus | None:
        """Return the status of the request's object, or None if there is none."""
        try:
            return self.bucket.head(self.request.key)
        except NotFound:
            return None

    def owner(self, name: str = "Owner") -> str:
        """Return the access key as an XML element. Objects have no S3 owner, but some clients require the element."""
        record = self.account.record
        return (
            "" if self.is_anonymous else element(name, fields(ID=record.key_id.hex().upper(), DisplayName=record.name))
        )

    def find_bucket(self) -> FileStatus | None:
        """Return the status of the highest directory of the bucket that the key may use, or None if there is none."""
        try:
            status = core_of(self.client).entry(self.visible_root(self.bucket.root))
        except (NotFound, NotADirectory, LinkLoop):
            return None
        return status if status.kind is Kind.DIRECTORY else None

    def require_bucket(self) -> FileStatus:
        if (status := self.find_bucket()) is None:
            raise S3Error("NoSuchBucket", "The bucket does not exist.")
        return status

    def visible_root(self, bucket: str) -> str:
        """Return the highest directory of a bucket that the access key may use."""
        key_root = self.account.record.root
        return key_root if paths.is_below(key_root, bucket) else bucket

    def setting(self, kind: SettingKind) -> bytes | None:
        """Return the content of a setting of the bucket, or None if it is not set."""
        self.require_bucket()
        found = self.buckets.read(self.request.bucket).get(kind)
        if found is not None and not self._covers_bucket:
            raise S3Error("AccessDenied", "Only an access key for the whole bucket can read its settings.")
        return None if found is None else found.content

    def store_setting(self, kind: SettingKind, content: bytes) -> None:
        """Store a setting of the bucket, which from now on acts as the request's access key."""
        if not core_of(self.client).has_feature_level(LEVEL_BUCKET_SETTINGS):
            remedy = "run `dfs admin finish-upgrade`"
            raise not_implemented(f"bucket settings below feature level {LEVEL_BUCKET_SETTINGS}; {remedy}")
        setting = Setting(self.account.record.key_id, self.require_bucket().inode, content)
        with self._changing_settings():
            self.buckets.store(self.request.bucket, kind, setting)

    def delete_setting(self, kind: SettingKind) -> None:
        inode = self.require_bucket().inode
        if kind in self.buckets.read(self.request.bucket):
            with self._changing_settings():
                self.buckets.delete(self.request.bucket, kind, inode)

    @property
    def _covers_bucket(self) -> bool:
        return paths.is_below(self.bucket.root, self.account.record.root)

    @contextmanager
    def _changing_settings(self) -> Iterator[None]:
        """Authorize a change. The gateway makes it with the cluster secret, so the masters do not check the rights."""
        if not may_configure(self.account.record, self.bucket.root):
            raise S3Error(
                "AccessDenied",
                "Changing a bucket's settings needs the rights read, list and write on the whole bucket.",
            )
        try:
            yield
        except (Conflict, NotFound):
            raise S3Error("OperationAborted", "The bucket was removed or replaced during the request.") from None
        except LimitExceeded:
            raise S3Error("EntityTooLarge", "The settings of a bucket must not exceed 16 KiB, compressed.") from None
