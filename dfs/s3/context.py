"""The state that the operations of one admitted request share."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

from dfs import paths
from dfs.client import DfsClient
from dfs.client.namespace import core_of
from dfs.client.objects import ObjectTree
from dfs.errors import Conflict, LimitExceeded, LinkLoop, NotADirectory, NotFound
from dfs.net.messages import VersioningSettings
from dfs.net.parts import FileStatus, Kind
from dfs.net.stamps import NULL_ID
from dfs.s3.accounts import Account
from dfs.s3.bucket_settings import BucketSettings, Setting, StoredKind, may_configure
from dfs.s3.credentials import Credential
from dfs.s3.denials import Denials
from dfs.s3.protocol.documents import element, fields
from dfs.s3.protocol.errors import S3Error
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
    denials: Denials
    is_anonymous: bool = False  # if so, `account` is that of the key that set the bucket policy

    @property
    def client(self) -> DfsClient:
        return self.account.client

    @property
    def bucket(self) -> ObjectTree:
        return self.bucket_named(self.request.bucket)

    def bucket_named(self, name: str) -> ObjectTree:
        return self.client.objects(paths.join(self.settings.root, name))

    def for_object(self, bucket: str, key: str, version_id: str) -> Context:
        """Return the context for an object that a header or the body names."""
        query = {"versionId": version_id} if version_id else {}
        return replace(self, request=replace(self.request, bucket=bucket, key=key, query=query))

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
        except NotFound, NotADirectory, LinkLoop:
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

    def versioning(self) -> VersioningSettings:
        """Ask the masters for the settings that apply to the request's object, or without a key to its bucket."""
        tree, key = self.bucket, self.request.key
        with suppress(NotFound, NotADirectory, LinkLoop):
            directory = self.visible_root(paths.parent(tree.path_of(key)) if key else tree.root)
            if found := self.client.versioning.effective(directory):
                return found.settings
        return VersioningSettings()

    @property
    def names_version(self) -> bool:
        """Whether the request has a version ID. Without versioning, `null` is only another name of the object."""
        version_id = self.request.version_id
        return bool(self.versioning().state if version_id == NULL_ID else version_id)

    @property
    def bypasses_governance(self) -> bool:
        """Some clients always send the header, so without the govern right it is ignored instead of refused."""
        is_asked = self.request.headers.get("x-amz-bypass-governance-retention", "").lower() == "true"
        return is_asked and self.account.may_govern and not self.is_anonymous

    def setting(self, kind: StoredKind) -> bytes | None:
        """Return the content of a setting of the bucket, or None if it is not set."""
        self.require_bucket()
        found = self.buckets.read(self.request.bucket).get(kind)
        if found is not None and not self._covers_bucket:
            raise S3Error("AccessDenied", "Only an access key for the whole bucket can read its settings.")
        return None if found is None else found.content

    def store_setting(self, kind: StoredKind, content: bytes) -> None:
        """Store a setting of the bucket, which from now on acts as the request's access key."""
        setting = Setting(self.account.record.key_id, self.require_bucket().inode, content)
        with self._changing_settings():
            self.buckets.store(self.request.bucket, kind, setting)

    def delete_setting(self, kind: StoredKind) -> None:
        inode = self.require_bucket().inode
        if kind in self.buckets.read(self.request.bucket):
            with self._changing_settings():
                self.buckets.delete(self.request.bucket, kind, inode)

    @property
    def _covers_bucket(self) -> bool:
        return paths.is_below(self.bucket.root, self.account.record.root)

    def require_owner_rights(self) -> None:
        if not may_configure(self.account.record, self.bucket.root):
            raise S3Error(
                "AccessDenied",
                "Changing a bucket's settings needs the rights read, list and write on the whole bucket.",
            )

    @contextmanager
    def _changing_settings(self) -> Iterator[None]:
        """Authorize a change. The gateway makes it with the cluster secret, so the masters do not check the rights."""
        self.require_owner_rights()
        try:
            yield
        except Conflict, NotFound:
            raise S3Error("OperationAborted", "The bucket was removed or replaced during the request.") from None
        except LimitExceeded:
            raise S3Error("EntityTooLarge", "The settings of a bucket must not exceed 16 KiB, compressed.") from None
