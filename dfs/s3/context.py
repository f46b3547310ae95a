"""The state that the operations of one admitted request share."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

from dfs import paths
from dfs.client import DfsClient
from dfs.client.objects import ObjectTree
from dfs.client.status import entry_status
from dfs.errors import Conflict, LimitExceeded, LinkLoop, NotADirectory, NotFound
from dfs.health.checks.buckets import may_configure
from dfs.net.messages import KeyRights, VersioningSettings
from dfs.net.parts import FileStatus, Kind
from dfs.net.stamps import NULL_ID
from dfs.s3.accounts import Account
from dfs.s3.bucket_settings import BucketSettings, Setting, StoredKind
from dfs.s3.credentials import Credential
from dfs.s3.denials import Denials
from dfs.s3.protocol.documents import element, fields
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.payload import Payload
from dfs.s3.protocol.request import S3Request
from dfs.s3.public_access import PublicAccess, anonymous_denied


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

    @property
    def directory(self) -> str:
        """The directory that contains the request's object, or that it names, or else the bucket."""
        bucket, (above, _, _) = paths.join(self.settings.root, self.request.bucket), self.request.key.rpartition("/")
        return paths.join(bucket, above) if above else bucket

    @property
    def may_replace(self) -> bool:
        return bool(self.account.record.grants.rights_at(self.directory) & KeyRights.WRITE)

    @property
    def may_govern(self) -> bool:
        return bool(self.account.record.grants.rights_at(self.directory) & KeyRights.GOVERN)

    def check_download(self) -> None:
        """Raise `S3Error` if a download that is read with the cluster secret must end."""
        self.account.check_active()
        self.check_public()
        if not self.account.satisfies(lambda key: key.grants.rights_at(self.directory) & KeyRights.READ):
            raise S3Error("AccessDenied", "The access key has lost the read right on the object.")

    def check_public(self) -> None:
        """End an anonymous transfer if the policy has lost its effect, which the masters cannot know."""
        if self.is_anonymous and not self.public.actor(self.account.record.key_id, self.request.bucket):
            raise anonymous_denied()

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
        """Return the status of the highest directory of the bucket that the key sees, or None if there is none."""
        path = self.bucket.root
        if not self.account.record.grants.is_ancestor(path):
            path = min(self.account.roots_in(path), default=path)
        try:
            status = entry_status(self.client, path)
        except NotFound, NotADirectory, LinkLoop:
            return None
        return status if status.kind is Kind.DIRECTORY else None

    def require_bucket(self) -> FileStatus:
        if (status := self.find_bucket()) is None:
            raise S3Error("NoSuchBucket", "The bucket does not exist.")
        return status

    def versioning(self) -> VersioningSettings:
        """Ask the masters for the settings that apply to the request's object, or without a key to its bucket.

        Above one grant, those are the grant's. Above several, they are the settings that all of them inherit.
        """
        tree, key = self.bucket, self.request.key
        directory = paths.parent(tree.path_of(key)) if key else tree.root
        roots = self.account.roots_in(directory) or (directory,)
        client, path = (self.client, roots[0]) if len(roots) == 1 else (self.account.node, directory)
        with suppress(NotFound, NotADirectory, LinkLoop):
            if found := client.versioning.effective(path):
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
        return is_asked and self.may_govern and not self.is_anonymous

    def setting(self, kind: StoredKind) -> bytes | None:
        """Return the content of a setting of the bucket, or None if it is not set."""
        self.require_bucket()
        found = self.buckets.read(self.request.bucket).get(kind)
        if found is not None and not self.account.reload().grants.rights_at(self.bucket.root):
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

    def require_owner_rights(self) -> None:
        if not may_configure(self.account.reload(), self.bucket.root):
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
