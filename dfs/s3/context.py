"""The state that the operations of one authenticated request share."""

from __future__ import annotations

from dataclasses import dataclass

from dfs import paths
from dfs.client import DfsClient
from dfs.client.objects import ObjectTree
from dfs.errors import NotFound
from dfs.net.parts import FileStatus
from dfs.s3.accounts import Account
from dfs.s3.protocol.documents import element, fields
from dfs.s3.protocol.payload import Payload
from dfs.s3.protocol.request import S3Request


@dataclass(frozen=True, slots=True)
class Settings:
    """`root` is the directory whose subdirectories are the buckets; its path has no symbolic links."""

    root: str
    skip_trash: bool = False
    server_names: tuple[str, ...] = ()  # the gateway's own DNS names
    logs_requests: bool = True


@dataclass(slots=True)
class Context:
    request: S3Request
    account: Account
    payload: Payload
    settings: Settings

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
            return self.bucket.stat(self.request.key)
        except NotFound:
            return None

    def owner(self, name: str = "Owner") -> str:
        """Return the access key as an XML element. Objects have no S3 owner, but some clients require the element."""
        record = self.account.record
        return element(name, fields(ID=record.key_id.hex().upper(), DisplayName=record.name))
