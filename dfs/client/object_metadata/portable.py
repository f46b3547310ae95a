"""The S3 metadata and tags of a file as one extended attribute that backup tools and local file systems accept.

Mounts and `dfs sync` compute the attribute from the stored ones, and convert it back when it is set. Outside the
cluster it outlives changes of the content, so its ETag and checksum are stored only if the content yields them.
Programs also copy it to other files, so `applies_to` decides whether it takes effect. Otherwise it is stored as
*inactive*: the attribute shows it, but the gateway does not.

A stored attribute of the same name, from a client that does not convert it, is an ordinary attribute.

The conversion is needed because rsync skips `system.*` attributes, local file systems refuse them, and GNU tar restores
only `user.*` by default. The value names its file without a path, so that it is equal in a snapshot, a mirror and a
restored tree.

A doubtful value is inactive, because a wrong tag can make a lifecycle rule delete the file, whereas an inactive value
loses nothing. A value without `name` applies to any file. Trusting an equal size and mtime would save reading the
content, but could serve an ETag for other bytes, and clients use the ETag to skip transfers.
"""

import hashlib
import zlib
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from dfs import paths
from dfs.client.object_metadata import digests, record, stored_tags
from dfs.client.object_metadata.record import PARTS_MAX, Count, Metadata
from dfs.errors import InvalidArgument
from dfs.net.attributes import removal
from dfs.net.parts import CONTENT_XATTRS, PORTABLE_XATTR, FileStatus, Kind, NewAttributes

PENDING: Final = CONTENT_XATTRS + "s3-pending"  # the size and digests that an empty file expects of its next content
INACTIVE: Final = CONTENT_XATTRS + "s3-inactive"  # a value that does not apply to its file
SHOWN_MTIME: Final = CONTENT_XATTRS + "s3-mtime"  # `mtime_us` of the value before a rewrite with the same bytes
PLAIN_SIZE_MAX: Final = 2048  # a longer value is compressed, because ext4 has 4 KiB for all attributes of a file
TEXT_SIZE_MAX: Final = 128 * 1024  # of a decompressed value
PIECE_SIZE: Final = 1024 * 1024
_STORED: Final = (record.XATTR, stored_tags.XATTR, PENDING)
_NO_NAME: Final = "/"  # replaces `name` once a file is known not to be a version of the original
_ZLIB_START: Final = b"\x78"
REMOVAL: Final = NewAttributes(xattrs=removal((*_STORED, INACTIVE, SHOWN_MTIME, PORTABLE_XATTR)))


class Portable(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of the attribute, as JSON. Backups hold this format: only add fields, with defaults."""

    size: Count
    etag: str = ""  # `etag` and `checksum` are as in S3's headers
    parts: tuple[tuple[Count, Count], ...] = ()  # (size, count)
    algorithm: str = ""
    checksum: str = ""
    headers: dict[str, str] = {}
    tags: dict[str, str] = {}
    name: str = ""  # of the file that the value was read from, or "." for a directory; release 0.5 wrote none
    mtime_us: int | None = None  # of that file, unless it was empty
    is_linked: bool = False  # that file has hard links, so `name` is only one of its names


def encode(value: Portable) -> bytes:
    text = msgspec.json.encode(value)
    return text if len(text) <= PLAIN_SIZE_MAX else zlib.compress(text, 9)


def _parsed(encoded: bytes) -> Portable:
    try:
        text = zlib.decompressobj().decompress(encoded, TEXT_SIZE_MAX) if encoded[:1] == _ZLIB_START else encoded
        return msgspec.json.decode(text, type=Portable)
    except (zlib.error, msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidArgument(f"{PORTABLE_XATTR} is not valid S3 metadata: {error}") from None


def is_metadata(encoded: bytes) -> bool:
    """Whether a value has the format of `Portable`. Any other is that of an ordinary attribute."""
    try:
        _parsed(encoded)
    except InvalidArgument:
        return False
    return True


def decode(encoded: bytes) -> Portable:
    """Parse a value; raise `InvalidArgument` if it is malformed, or has headers or tags that S3 would refuse."""
    value = _parsed(encoded)
    try:
        stored_tags.sorted_tags(value.tags.items())
    except InvalidArgument as error:
        raise InvalidArgument(f"{PORTABLE_XATTR} has invalid tags: {error}") from None
    if invalid := value.headers.keys() - record.valid_headers(value.headers.items()).keys():
        raise InvalidArgument(f"{PORTABLE_XATTR} has an invalid header {min(invalid)[:60]!r}")
    return value


def has_metadata(status: FileStatus) -> bool:
    """Whether an entry has S3 metadata or tags, which may be pending."""
    return any(name in _STORED for name, _ in status.xattrs)


def of_status(status: FileStatus) -> Portable:
    """Return the metadata and tags that the gateway serves for an entry, but with the pending size and digests."""
    stored, valid_tags = record.metadata_of(status), {}
    with suppress(InvalidArgument):  # any client can set the stored attributes
        valid_tags = dict(stored_tags.sorted_tags(stored_tags.tags_of(status)))
    headers = record.valid_headers(stored.headers)
    if encoded := dict(status.xattrs).get(PENDING):
        with suppress(InvalidArgument):
            return replace(decode(encoded), headers=headers, tags=valid_tags)
    has_checksum = stored.algorithm in digests.ALGORITHMS
    return Portable(
        stored.size,
        stored.etag_text(),
        stored.part_runs,
        stored.algorithm if has_checksum else "",
        stored.checksum_text() if has_checksum else "",
        headers,
        valid_tags,
    )


def inactive_value(status: FileStatus) -> Portable | None:
    """Return the inactive value of an entry, unless the entry has metadata of its own."""
    if (encoded := dict(status.xattrs).get(INACTIVE)) and not has_metadata(status):
        with suppress(InvalidArgument):
            return decode(encoded)
    return None


def is_computed(status: FileStatus) -> bool:
    """Whether the attribute shows the S3 metadata of an entry, whose status has all extended attributes."""
    if not (has_metadata(status) or inactive_value(status)):
        return False
    stored = dict(status.xattrs).get(PORTABLE_XATTR)
    return stored is None or is_metadata(stored)


def is_converted(status: FileStatus, encoded: bytes | None) -> bool:
    """Whether setting the attribute, or with None removing it, concerns S3 metadata and not an ordinary attribute."""
    return is_computed(status) or (encoded is not None and is_metadata(encoded))


def exported(status: FileStatus) -> dict[str, bytes]:
    """Return the extended attributes of an entry, with its S3 metadata and tags in the portable one."""
    xattrs = dict(status.xattrs)
    if is_computed(status):
        xattrs[PORTABLE_XATTR] = encode(inactive_value(status) or _with_origin(of_status(status), status))
    return xattrs


def _with_origin(value: Portable, status: FileStatus) -> Portable:
    if status.kind is Kind.DIRECTORY:  # its name and time are not needed, because its content is always empty
        return replace(value, name=".")
    mtime_us = _shown_mtime_us(status) if status.size else None  # a rewrite of an empty file must not change the value
    name = _json_name(paths.basename(status.path)) or "."
    return replace(value, name=name, mtime_us=mtime_us, is_linked=status.link_count > 1)


def _shown_mtime_us(status: FileStatus) -> int:
    stored = dict(status.xattrs).get(SHOWN_MTIME, b"")
    return int.from_bytes(stored, signed=True) if len(stored) == 8 else status.mtime_us


def _json_name(name: str) -> str:
    return paths.encode_name(name).decode(errors="backslashreplace")


def applies_to(value: Portable, verified: Metadata, name: str, mtime_us: int) -> bool:
    """Whether a file is the one that a value was read from: a copy of its content, or a version with the same name.

    `verified` is the result of `verify` for the file. An edit changes the mtime, so other content with the same mtime
    is that of another file, which has got its times and attributes from a call such as `shutil.copystat`.
    """
    if not value.name or (verified.size == value.size and (verified.md5 or verified.checksum)):
        return True
    has_name = value.name in (_json_name(name), _json_name(name) + "~")  # Vim first renames the file that it saves
    if _may_be_unchanged(value, verified):
        return has_name or value.is_linked
    return has_name and mtime_us != value.mtime_us


def _may_be_unchanged(value: Portable, verified: Metadata) -> bool:
    """Whether content that no digest has confirmed can still be the original. Not every multipart ETag is an MD5."""
    is_refuted = (value.etag and "-" not in value.etag) or (value.checksum and "-" not in value.checksum)
    return verified.size == value.size and not is_refuted


def is_replacement(value: Portable, replaced: FileStatus) -> bool:
    """Whether a file with an inactive value takes the place of the object that the value was read from."""
    own = of_status(replaced)
    return has_metadata(replaced) and (own.headers, own.tags) == (value.headers, value.tags)


def inactive(value: Portable, verified: Metadata, mtime_us: int) -> NewAttributes:
    """Return the change that stores a value that does not apply. The entry keeps any metadata of its own.

    Only the mtime tells a derived file from an edited one. That verdict is stored, because the mtime can change.
    """
    if mtime_us == value.mtime_us and not _may_be_unchanged(value, verified):
        value = replace(value, name=_NO_NAME, is_linked=False)
    return NewAttributes(xattrs=(*removal([PORTABLE_XATTR]), (INACTIVE, encode(value))))


def pending(value: Portable) -> NewAttributes:
    """Return the change that replaces the metadata of an empty file with a value for it and for its next content."""
    expected = encode(replace(value, headers={}, tags={}))
    return NewAttributes(xattrs=(*replacement(value, verify(value, 0, bytes)).xattrs, (PENDING, expected)))


def replacement(value: Portable, verified: Metadata) -> NewAttributes:
    """Return the change that replaces the metadata and tags of an entry. It is valid for only the verified version."""
    return NewAttributes(xattrs=(*REMOVAL.xattrs, *addition(value, verified).xattrs))


def addition(value: Portable, verified: Metadata) -> NewAttributes:
    """Like `replacement`, for an entry that has no metadata."""
    return verified.attributes(tuple(sorted(value.tags.items())))


def renewal(before: FileStatus, verified: Metadata) -> NewAttributes:
    """Return the change that gives a file that was rewritten with the same bytes exactly its earlier value."""
    mtime = SHOWN_MTIME, _shown_mtime_us(before).to_bytes(8, signed=True)
    return NewAttributes(xattrs=(*addition(of_status(before), verified).xattrs, mtime))


def verify(value: Portable, size: int, read: Callable[[int], bytes]) -> Metadata:
    """Return the metadata of `size` bytes: the headers of `value`, and its ETag and checksum if the bytes yield them.

    `read` returns the next bytes of the content. It is called only if there is something to verify.
    """
    found = Metadata(size, b"" if size else record.EMPTY_MD5, tuple(value.headers.items()))
    if size != value.size or not (value.etag or value.checksum):
        return found
    part_count, parts_size = sum(count for _, count in value.parts), sum(one * count for one, count in value.parts)
    runs = value.parts if 0 < part_count <= PARTS_MAX and parts_size == size else ()
    sizes = [part_size for part_size, count in runs for _ in range(count)]
    algorithm = value.algorithm if value.algorithm in digests.ALGORITHMS else ""
    is_composite = bool(runs) and "-" in value.checksum
    md5, checksum = _digests(
        read, sizes or [size], algorithm or "crc32c", is_multipart=bool(runs), is_composite=is_composite
    )
    actual = Metadata(size, md5, found.headers, algorithm, checksum, len(sizes), record.part_runs(sizes), is_composite)
    if actual.etag_text() == value.etag:
        found = replace(found, md5=md5, part_count=actual.part_count, part_runs=actual.part_runs)
    if algorithm and actual.checksum_text() == value.checksum and (found.part_count or not is_composite):
        found = replace(found, algorithm=algorithm, checksum=checksum, is_composite=is_composite)
    return found


def _digests(
    read: Callable[[int], bytes], sizes: list[int], algorithm: str, *, is_multipart: bool, is_composite: bool
) -> tuple[bytes, bytes]:
    """Return the MD5 and the checksum that an upload of parts with these sizes gets."""
    md5s, whole = [], digests.new_digest(algorithm)
    for size in sizes:
        md5, digest = hashlib.md5(usedforsecurity=False), digests.new_digest(algorithm) if is_composite else whole
        for offset in range(0, size, PIECE_SIZE):
            piece = read(min(PIECE_SIZE, size - offset))
            md5.update(piece)
            digest.update(piece)
        md5s.append(md5.digest())
        if is_composite:
            whole.update(digest.digest())
    return hashlib.md5(b"".join(md5s), usedforsecurity=False).digest() if is_multipart else md5s[0], whole.digest()


def is_restored(wanted: bytes, existing: bytes) -> bool:
    """Whether a file with the value `existing` has got the value `wanted`, except for what `verify` has discarded."""
    try:
        old, new = decode(existing), decode(wanted)
    except InvalidArgument:
        return False
    has_digests = old.etag in ("", new.etag) and old.checksum in ("", new.checksum)
    return (old.headers, old.tags) == (new.headers, new.tags) and (has_digests or old.size != new.size)
