"""Further restrictions for an access key without the write right, from `LEVEL_EFFECTS` on. All paths are resolved.

The append right suffices for a request whose effect only adds: a put, copy or link to a path that does not exist, a
write or truncation at or beyond the end of a file, and a new mtime for a directory or an empty file. A hard link also
requires that no other key gains the write right on the file through the new name.
"""

from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from dfs.errors import AccessDenied, AlreadyExists
from dfs.master.state.operations.effects import find
from dfs.master.state.operations.rights import APPEND, WRITE
from dfs.master.state.parts import StateParts
from dfs.net import messages as m
from dfs.paths import join, shown
from dfs.rules.upload_names import UPLOADS, id_at, id_of_part, is_in_upload, owner_of


def without_overwrite[MessageT: m.Message](request: MessageT, held: Iterable[int]) -> MessageT:
    """Return a batch that replaces no file unless the key may, not even one that the same batch has created.

    `held` are the key's rights on each of its paths.
    """
    is_reduced = _overwrites(request) and not all(rights & WRITE for rights in held)
    return replace(request, overwrite=False) if is_reduced else request


def with_denials(key: m.KeyRecord, request: Any, reply: m.Message) -> m.Message:
    """Return a reply in which the files that failed because of `without_overwrite` are reported as denied."""
    if not (_overwrites(request) and isinstance(reply, m.CommitManyReply) and reply.failures):
        return reply
    if key.grants.least_rights(APPEND) & WRITE:
        return reply

    def text(index: int) -> str:
        return f"access key {key.name!r} lacks the write right on {shown(request.files[index].path)}, which exists"

    failures = (
        replace(it, code=AccessDenied.code, text=text(it.index)) if it.code == AlreadyExists.code else it
        for it in reply.failures
    )
    return replace(reply, failures=tuple(failures))


def _overwrites(request: m.Message) -> bool:
    return isinstance(request, m.CommitMany) and request.overwrite


def misuses_upload(parts: StateParts, key: m.KeyRecord, request: Any, path: str) -> bool:
    """Whether a change of `path` needs the write right because it lies in a multipart upload.

    Uploads are deleted when they end. A key without that right may therefore put only parts there, only into its own,
    and only with requests that follow no symbolic link. Otherwise a link could divert its later files into one.
    Nor may it create a link into an upload, which would divert the files of others.
    """
    if isinstance(request, m.CreateFile) and UPLOADS.encode() in request.link.split(b"/"):
        return True
    if isinstance(request, m.CopyStep) and any(is_in_upload(join(path, it)) for one in request.links for it in one):
        return True
    if isinstance(request, m.CopyStep) and request.after:  # the step adds entries to the directories above `after`
        path = join(path, request.after)
    if not is_in_upload(path):
        return False
    if isinstance(request, m.PutDirectory):  # an existing directory that became an upload would expire
        upload_id = id_at(path) if find(parts, path) is None else ""
    elif isinstance(request, m.Delete) or path == getattr(request, "removed", ""):
        upload_id = id_at(path)
    else:
        upload_id = "" if getattr(request, "root_depth", None) is None else id_of_part(path)
    return not upload_id or owner_of(upload_id) not in (b"", key.key_id)
