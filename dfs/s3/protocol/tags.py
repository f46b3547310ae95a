"""The tags of objects and buckets: their limits, and their forms in requests, in responses and in storage.

The tags of an object are an extended attribute of their own, so changing them cannot change other metadata, and a
gateway that does not know them still reads the object. The masters remove the attribute when the content changes.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable, Mapping
from typing import Final, TypeAlias
from xml.etree.ElementTree import Element

import msgspec

from dfs.net.parts import CONTENT_XATTRS, FileStatus
from dfs.s3.protocol.documents import element, fields, malformed, parse_document
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.request import decoded

Tags: TypeAlias = tuple[tuple[str, str], ...]  # (key, value), sorted by key

XATTR: Final = CONTENT_XATTRS + "s3-tags"
OBJECT_TAGS_MAX: Final = 10
BUCKET_TAGS_MAX: Final = 50
KEY_LENGTH_MAX: Final = 128  # characters
VALUE_LENGTH_MAX: Final = 256
TAGGING_SIZE_MAX: Final = 128 * 1024  # bytes of a Tagging document
_PUNCTUATION: Final = " _+-=.:/@"
_DECODER: Final = msgspec.msgpack.Decoder(Tags)


def parse_tagging(content: bytes, count_max: int = OBJECT_TAGS_MAX) -> Tags:
    """Return the tags in a Tagging document."""
    tagging = parse_document(content, "Tagging")
    if [child.tag for child in tagging] != ["TagSet"] or any(child.tag != "Tag" for child in tagging[0]):
        raise malformed("Tagging must have one TagSet, which has only Tag elements")
    return checked_tags(map(parse_tag, tagging[0]), count_max)


def parse_tag(tag: Element) -> tuple[str, str]:
    if sorted(child.tag for child in tag) not in (["Key"], ["Key", "Value"]) or any(len(child) for child in tag):
        raise malformed("a Tag must have one Key and one Value")
    return tag.findtext("Key", ""), tag.findtext("Value", "")


def tags_to_store(headers: Mapping[str, str]) -> Tags:
    """Return the tags in the x-amz-tagging header, which has the form of a query string."""
    if not (text := headers.get("x-amz-tagging")):
        return ()
    pairs = (pair.replace("+", " ").partition("=") for pair in text.split("&") if pair)
    try:
        found = [(decoded(key), decoded(value)) for key, _, value in pairs]
    except S3Error:
        raise S3Error("InvalidArgument", "x-amz-tagging must be percent-encoded UTF-8.") from None
    return checked_tags(found, OBJECT_TAGS_MAX)


def checked_tags(pairs: Iterable[tuple[str, str]], count_max: int) -> Tags:
    """Sort tags; raise `InvalidTag` unless they follow S3's rules."""
    tags: dict[str, str] = {}
    for key, value in pairs:
        if not 1 <= len(key) <= KEY_LENGTH_MAX or len(value) > VALUE_LENGTH_MAX:
            raise S3Error(
                "InvalidTag", f"A tag key has 1 to {KEY_LENGTH_MAX} characters, and a value at most {VALUE_LENGTH_MAX}."
            )
        if not all(it in _PUNCTUATION or unicodedata.category(it)[0] in "LMN" for it in key + value):
            raise S3Error("InvalidTag", f"The tag {key!r} may contain only letters, digits, spaces and{_PUNCTUATION}")
        if key.startswith("aws:"):
            raise S3Error("InvalidTag", "Tag keys that begin with aws: are reserved.")
        if key in tags:
            raise S3Error("InvalidTag", f"The tag key {key!r} is given twice.")
        if len(tags) == count_max:
            raise S3Error("InvalidTag", f"There must not be more than {count_max} tags.")
        tags[key] = value
    return tuple(sorted(tags.items()))


def tag_elements(tags: Tags) -> str:
    return "".join(element("Tag", fields(Key=key, Value=value)) for key, value in tags)


def encode_tags(tags: Tags) -> bytes:
    """Return the stored form of tags."""
    return msgspec.msgpack.encode(tags)


def decode_tags(stored: bytes) -> Tags:
    """Return stored tags. Any client can set the attribute of an object, so an invalid one is ignored."""
    try:
        tags: Tags = _DECODER.decode(stored)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return ()
    return tags


def tags_of(status: FileStatus) -> Tags:
    for name, value in status.xattrs:
        if name == XATTR:
            return decode_tags(value)
    return ()


def tag_xattrs(tags: Tags) -> tuple[tuple[str, bytes], ...]:
    """Return the extended attributes that give a new object these tags."""
    return ((XATTR, encode_tags(tags)),) if tags else ()
