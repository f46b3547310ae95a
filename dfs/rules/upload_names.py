"""The names under which multipart uploads are stored, which the S3 gateway and the masters both interpret. Pure.

An upload is a directory in `.s3-uploads` with one file for each part. From feature level 4 on, its ID ends with the ID
of the access key that began it, and its name is `kHEX-ID`. HEX is the start of the object's key, so the names sort like
the keys. An earlier upload has no owner, and its name is its ID.
"""

import re
from typing import Final

UPLOADS: Final = ".s3-uploads"
OWNED_MARK: Final = "k"  # starts the name of an upload with an owner, and sorts after all IDs
UPLOAD_ID: Final = re.compile(r"[0-9a-f]{40}(?:[0-9a-f]{32})?")
_UNOWNED_SIZE: Final = 40  # digits of an ID before those of the owner
_KEY_SIZE_MAX: Final = 90  # bytes of the object's key in a name, which is limited to 255 bytes
_NAME: Final = re.compile(r"[0-9a-f]{40}|k[0-9a-f]*-[0-9a-f]{72}")
_IN_UPLOAD: Final = re.compile(rf"/{re.escape(UPLOADS)}/(?:{_NAME.pattern})(?:/|\Z)")
_PART: Final = re.compile(r"[0-9]{5}")


def name_prefix(key: str) -> str:
    """Return what the names of all owned uploads start with whose object keys start with `key`."""
    return OWNED_MARK + key.encode("utf-8", "surrogatepass")[:_KEY_SIZE_MAX].hex()


def upload_name(key: str, upload_id: str) -> str:
    return f"{name_prefix(key)}-{upload_id}" if owner_of(upload_id) else upload_id


def id_of(name: str) -> str:
    """Return the upload ID in the name of a directory, or "" if no upload has such a name."""
    return name.rpartition("-")[2] if _NAME.fullmatch(name) else ""


def owner_of(upload_id: str) -> bytes:
    """Return the ID of the access key that began an upload, or b"" if it is not known."""
    return bytes.fromhex(upload_id[_UNOWNED_SIZE:])


def id_at(path: str) -> str:
    """Return the ID of the upload whose directory is `path`, or ""."""
    above, _, name = path.rpartition("/")
    return id_of(name) if above.endswith(f"/{UPLOADS}") else ""


def id_of_part(path: str) -> str:
    """Return the ID of the upload that `path` is a part of, or ""."""
    directory, _, name = path.rpartition("/")
    return id_at(directory) if is_part_name(name) else ""


def is_in_upload(path: str) -> bool:
    """Whether `path` is the directory of an upload or lies below one."""
    return UPLOADS in path and _IN_UPLOAD.search(path) is not None


def part_name(number: int) -> str:
    return f"{number:05}"


def is_part_name(name: str) -> bool:
    return _PART.fullmatch(name) is not None
