"""The storage of unfinished multipart uploads, and their expiry.

An upload is the directory `.s3-uploads/NAME` (dfs.rules.upload_names), with its description in an extended
attribute and one file for each part. `.s3-uploads` is in the upload's *base*: the bucket, or the access key's innermost
grant for the object if that is deeper. Gateways therefore share no state, the masters decide who may change an upload
by the rights on its object, and the parts count towards the quota of the base.
"""

import secrets
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import takewhile
from typing import Final

import msgspec

from dfs import paths
from dfs.client import DfsClient
from dfs.errors import Conflict, DfsError, LinkLoop, NotADirectory, NotFound
from dfs.net.grants import KeyGrant
from dfs.net.parts import CONTENT_XATTRS, FileStatus, Kind, NewAttributes
from dfs.net.stamps import VersionLock
from dfs.rules.key_order import common_prefix
from dfs.rules.upload_names import OWNED_MARK, UPLOADS, id_of, name_prefix
from dfs.runtime.log import get_logger
from dfs.system.users import user_id

XATTR: Final = CONTENT_XATTRS + "s3-upload"
READ_COUNT: Final = 256  # uploads per request to the masters

log = get_logger(__name__)


class Upload(msgspec.Struct, frozen=True, array_like=True):
    """The description of an upload. This is a stored format: add fields only at the end, with defaults."""

    key: str
    headers: tuple[tuple[str, str], ...]
    algorithm: str
    is_composite: bool
    tags: tuple[tuple[str, str], ...] = ()
    lock: VersionLock | None = None

    def lock_at(self, now_ms: int) -> VersionLock | None:
        """Return the lock for the completed object, without a retention that has ended during the upload."""
        if self.lock is None or self.lock.is_retained(now_ms):
            return self.lock
        return VersionLock(is_held=self.lock.is_held)

    def attributes(self) -> NewAttributes:
        """Return those of the upload's directory, which is private because the object may be.

        It does not go to the owner of the bucket, who may have no access to the object's directory. It inherits no
        default ACL, so a part is private only if it is a copy of a private object.
        """
        xattrs = ((XATTR, msgspec.msgpack.encode(self)),)
        return NewAttributes(mode=0o700, uid=user_id(), xattrs=xattrs, drops_xattrs=True)


def new_upload_id(now_ms: int, owner: bytes = b"") -> str:
    """Return a random ID that sorts by the start time of its upload. `owner` is the ID of an access key."""
    return f"{now_ms:011x}{secrets.token_hex(15)[1:]}{owner.hex()}"


def started_ms(upload_id: str) -> int:
    return int(upload_id[:11], 16)


def upload_of(status: FileStatus) -> Upload | None:
    """Return the upload that a directory holds, or None if it holds none."""
    try:
        return msgspec.msgpack.decode(dict(status.xattrs).get(XATTR, b""), type=Upload)
    except msgspec.MsgspecError, UnicodeDecodeError:
        return None


def bases_of(grants: Iterable[KeyGrant], bucket: str) -> list[str]:
    """Return the sorted directories in which the holders of these grants keep their uploads to a bucket."""
    return sorted({max(grant.path, bucket, key=len) for grant in grants if paths.overlap(grant.path, bucket)})


def all_bases(node: DfsClient, directory: str) -> set[str]:
    """Return a directory, and those of all grants below it. `node` holds the cluster secret."""
    return {directory, *bases_of((grant for key in node.keys.list() for grant in key.grants), directory)}


def uploads_in(client: DfsClient, base: str, after: str = "") -> Iterator[tuple[FileStatus, Upload]]:
    """Yield the uploads in `base`/.s3-uploads whose names sort after `after`. The path of each status is the name."""
    with suppress(NotFound, NotADirectory, LinkLoop, Conflict):  # the directory disappears with its last upload
        directory = client.lstat(paths.join(base, UPLOADS))
        while page := list(client.list(paths.at_inode(directory.inode), after=after, limit=READ_COUNT)):
            for status in page:
                if status.kind is Kind.DIRECTORY and id_of(status.path) and (upload := upload_of(status)):
                    yield status, upload
            if len(page) < READ_COUNT:
                return
            after = page[-1].path


def first_uploads(
    client: DfsClient, base: str, prefix: str, delimiter: str, marker: tuple[str, str], count: int
) -> list[tuple[str, str]]:
    """Return the first `count` entries of a listing after `marker`: (key, upload ID), or (common prefix, "").

    The names of owned uploads sort like the start of their keys, so only those near the page are read.
    """
    entries: set[tuple[str, str]] = set()

    def add(status: FileStatus, upload: Upload) -> None:
        common = common_prefix(upload.key, prefix, delimiter) if upload.key.startswith(prefix) else ""
        entry = (common, "") if common else (upload.key, id_of(status.path))
        if upload.key.startswith(prefix) and (entry > marker if marker[1] else entry[0] > marker[0]):
            entries.add(entry)

    group, wanted = "", name_prefix(prefix)
    for status, upload in uploads_in(client, base, name_prefix(max(prefix, marker[0]))):
        previous, group = group, status.path.partition("-")[0]
        if not group.startswith(wanted) or (len(entries) >= count and group != previous):
            break
        add(status, upload)
    for status, upload in takewhile(lambda found: found[0].path < OWNED_MARK, uploads_in(client, base)):
        add(status, upload)
    return sorted(entries)[:count]


def remove_upload(client: DfsClient, base: str, path: str) -> None:
    """Permanently delete the upload at `path`, and `.s3-uploads` if that was its last."""
    with suppress(NotFound, Conflict):
        client.delete(path, recursive=True, skip_trash=True)
    client.objects(base).delete_many([f"{UPLOADS}/"])


def expire_uploads(node: DfsClient, root: str, before_ms: int) -> int:
    """Delete the uploads below `root` that got no new part since `before_ms`; return their number."""
    bases = {paths.join(root, entry.path) for entry in node.list(root) if entry.kind is Kind.DIRECTORY}
    bases |= all_bases(node, root)
    count = 0
    for base in sorted(bases):
        with _logged_failure(base):
            for status, upload in list(uploads_in(node, base)):
                if status.mtime_ms < before_ms:
                    with _logged_failure(base):
                        remove_upload(node, base, paths.at_inode(status.inode))  # a swapped path cannot redirect this
                        log.info("upload_expired", directory=base, key=upload.key, upload_id=id_of(status.path))
                        count += 1
    return count


@contextmanager
def _logged_failure(base: str) -> Iterator[None]:
    try:
        yield
    except DfsError as error:
        log.warning("upload_expiry_failed", directory=base, reason=error.message)
