"""The storage of unfinished multipart uploads, and their expiry.

An upload is the directory `.s3-uploads/ID`, with its description in an extended attribute and one file for each part.
`.s3-uploads` is in the bucket, or in the access key's directory if that is deeper. Gateways therefore share no state,
and the parts are subject to the key's rights and the bucket's quota.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

import msgspec

from dfs import paths
from dfs.client import DfsClient
from dfs.errors import Conflict, DfsError, LinkLoop, NotADirectory, NotFound
from dfs.log import get_logger
from dfs.net.parts import CONTENT_XATTRS, FileStatus, Kind, NewAttributes
from dfs.s3.request import UPLOADS

XATTR: Final = CONTENT_XATTRS + "s3-upload"
UPLOAD_ID: Final = re.compile(r"[0-9a-f]{40}")

log = get_logger(__name__)


class Upload(msgspec.Struct, frozen=True, array_like=True):
    """The description of an upload. This is a stored format: add fields only at the end, with defaults."""

    key: str
    headers: tuple[tuple[str, str], ...]
    algorithm: str
    is_composite: bool

    def attributes(self) -> NewAttributes:
        return NewAttributes(xattrs=((XATTR, msgspec.msgpack.encode(self)),))


def new_upload_id(now_ms: int) -> str:
    """Return a random ID that sorts by the start time of its upload."""
    return f"{now_ms:011x}{secrets.token_hex(15)[1:]}"


def started_ms(upload_id: str) -> int:
    return int(upload_id[:11], 16)


def part_name(number: int) -> str:
    return f"{number:05}"


def upload_of(status: FileStatus) -> Upload | None:
    """Return the upload that a directory holds, or None if it holds none."""
    try:
        return msgspec.msgpack.decode(dict(status.xattrs).get(XATTR, b""), type=Upload)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return None


def uploads_in(client: DfsClient, base: str) -> Iterator[tuple[FileStatus, Upload]]:
    """Yield the uploads in `base`/.s3-uploads. The path of each status is the upload ID."""
    with suppress(NotFound, NotADirectory, LinkLoop, Conflict):  # the directory disappears with its last upload
        directory = client.lstat(paths.join(base, UPLOADS))
        for status in client.list(paths.at_inode(directory.inode)):
            if status.kind is Kind.DIRECTORY and UPLOAD_ID.fullmatch(status.path) and (upload := upload_of(status)):
                yield status, upload


def remove_upload(client: DfsClient, base: str, inode: int) -> None:
    """Permanently delete an upload. It is addressed by inode, so a swapped path cannot redirect the deletion."""
    with suppress(NotFound, Conflict):
        client.delete(paths.at_inode(inode), recursive=True, skip_trash=True)
    client.objects(base).delete_many([f"{UPLOADS}/"])


def expire_uploads(node: DfsClient, root: str, before_ms: int) -> int:
    """Delete the uploads below `root` that got no new part since `before_ms`; return their number."""
    bases = {paths.join(root, entry.path) for entry in node.list(root) if entry.kind is Kind.DIRECTORY}
    bases |= {record.root for record in node.keys.list() if paths.is_below(record.root, root)}
    count = 0
    for base in sorted(bases):
        with _logged_failure(base):
            for status, upload in list(uploads_in(node, base)):
                if status.mtime_ms < before_ms:
                    with _logged_failure(base):
                        remove_upload(node, base, status.inode)
                        log.info("upload_expired", directory=base, key=upload.key, upload_id=status.path)
                        count += 1
    return count


@contextmanager
def _logged_failure(base: str) -> Iterator[None]:
    try:
        yield
    except DfsError as error:
        log.warning("upload_expiry_failed", directory=base, reason=error.message)
