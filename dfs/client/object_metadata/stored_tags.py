"""The rules for the tags of objects and buckets, and their stored form.

The tags of an object are an extended attribute of their own, so changing them cannot change other metadata, and a
gateway that does not know them still reads the object. The masters remove the attribute when the content changes.
"""

import unicodedata
from collections.abc import Iterable
from typing import Final

import msgspec

from dfs.errors import InvalidArgument
from dfs.net.parts import CONTENT_XATTRS, FileStatus

type Tags = tuple[tuple[str, str], ...]  # (key, value), sorted by key

XATTR: Final = CONTENT_XATTRS + "s3-tags"
OBJECT_TAGS_MAX: Final = 10
KEY_LENGTH_MAX: Final = 128  # characters
VALUE_LENGTH_MAX: Final = 256
_PUNCTUATION: Final = " _+-=.:/@"
_DECODER: Final = msgspec.msgpack.Decoder(Tags)


def encode_tags(tags: Tags) -> bytes:
    """Return the stored form of tags."""
    return msgspec.msgpack.encode(tags)


def decode_tags(stored: bytes) -> Tags:
    """Return stored tags. Any client can set the attribute of an object, so an invalid one is ignored."""
    try:
        tags: Tags = _DECODER.decode(stored)
    except msgspec.MsgspecError, UnicodeDecodeError:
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


def sorted_tags(pairs: Iterable[tuple[str, str]], count_max: int = OBJECT_TAGS_MAX) -> Tags:
    """Sort tags; raise `InvalidArgument` unless they follow S3's rules."""
    tags: dict[str, str] = {}
    for key, value in pairs:
        if not 1 <= len(key) <= KEY_LENGTH_MAX or len(value) > VALUE_LENGTH_MAX:
            raise InvalidArgument(
                f"A tag key has 1 to {KEY_LENGTH_MAX} characters, and a value at most {VALUE_LENGTH_MAX}."
            )
        if not all(it in _PUNCTUATION or unicodedata.category(it)[0] in "LMN" for it in key + value):
            raise InvalidArgument(f"The tag {key!r} may contain only letters, digits, spaces and{_PUNCTUATION}")
        if key.startswith("aws:"):
            raise InvalidArgument("Tag keys that begin with aws: are reserved.")
        if key in tags:
            raise InvalidArgument(f"The tag key {key!r} is given twice.")
        if len(tags) == count_max:
            raise InvalidArgument(f"There must not be more than {count_max} tags.")
        tags[key] = value
    return tuple(sorted(tags.items()))
