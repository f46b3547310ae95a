"""The requests that an access key may make without the right that their type needs, because of their effect.

The append right suffices for a request that leaves all existing names and bytes as they are, and for the key's own
multipart uploads (dfs.upload_names). All paths here are resolved. The rules apply from `LEVEL_EFFECTS` on.
"""

from __future__ import annotations

from typing import Any, TypeVar

from msgspec.structs import replace

from dfs.errors import AccessDenied, AlreadyExists, DfsError
from dfs.master.state.access.rights import WRITE, Need
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.confinement import place_of
from dfs.master.state.tree.attributes import changed
from dfs.master.state.tree.nodes import Directory, File, Node
from dfs.net import messages as m
from dfs.net.parts import TIME_NOW, NewAttributes
from dfs.paths import basename, is_below, join, parent, shown, split
from dfs.upload_names import UPLOADS, id_at, id_of_part, is_in_upload, is_part_name, owner_of

MessageT = TypeVar("MessageT", bound=m.Message)


def is_excused(parts: StateParts, key: m.KeyRecord, request: Any, index: int, need: Need) -> bool:
    """Whether `need.lesser` suffices for the need at `index` of a request."""
    path = need.path
    assert path is not None, "only a need on a path has lesser rights"
    match request:
        case m.CommitMany() | m.CommitTogether():
            file = request.files[index]
            if file.version > 0:
                return _fills(parts, path, request.replication, file.attributes)
            # In the other batches, `without_overwrite` makes such a file fail by itself.
            return not isinstance(request, m.CommitTogether) or file.version < 0 or _find(parts, path) is None
        case m.CommitFile() if request.version > 0:
            return _fills(parts, path, request.replication, request.attributes)
        case m.ComposeFile() if need.is_entry:
            return _is_own_upload(parts, key, path) and _prunes_only_uploads(key, parent(path), request.root_depth)
        case m.ComposeFile() if index:
            return _is_own_part(key, path)
        case m.CommitFile() | m.ComposeFile() | m.CheckPut():
            return not request.version and (_find(parts, path) is None or _is_own_part(key, path))
        case m.Copy() | m.PutDirectory():
            return _find(parts, path) is None
        case m.Link():
            return (
                _find(parts, path) is None if index else not _is_exposed(parts, place_of(parts, path), request.target)
            )
        case m.WriteRange():
            return request.offset >= _size(parts, path)
        case m.Truncate():
            return request.size >= _size(parts, path)
        case m.Touch():
            return (node := _find(parts, path)) is None or _has_no_content(parts, path, node)
        case m.SetAttributes():
            return _sets_only_time(parts, path, request.attributes)
        case m.Delete():
            return request.skip_trash and _is_own_upload(parts, key, path)  # new trash can displace older trash
        case m.DeleteMany():
            return request.entries[index].is_directory and _prunes_only_uploads(key, path, request.root_depth)
    return False


def without_overwrite(key: m.KeyRecord, request: MessageT) -> MessageT:
    """Return a batch that replaces no file unless the key may, not even one that the same batch has created."""
    return replace(request, overwrite=False) if _is_reduced(key, request) else request


def with_denials(key: m.KeyRecord, request: Any, reply: m.Message) -> m.Message:
    """Return a reply in which the files that failed because of `without_overwrite` are reported as denied."""
    if not (_is_reduced(key, request) and isinstance(reply, m.CommitManyReply)):
        return reply

    def text(index: int) -> str:
        return f"access key {key.name!r} lacks the write right on {shown(request.files[index].path)}, which exists"

    failures = (
        replace(it, code=AccessDenied.code, text=text(it.index)) if it.code == AlreadyExists.code else it
        for it in reply.failures
    )
    return replace(reply, failures=tuple(failures))


def _is_reduced(key: m.KeyRecord, request: m.Message) -> bool:
    return isinstance(request, m.CommitMany) and request.overwrite and not key.rights & WRITE


def misuses_upload(parts: StateParts, key: m.KeyRecord, request: Any, path: str) -> bool:
    """Whether a change of `path` needs the write right because it lies in a multipart upload.

    Uploads are deleted when they end. A key without that right may therefore put only parts there, only into its own,
    and only with requests that follow no symbolic link. Otherwise a link could divert its later files into one.
    Nor may it create a link into an upload, which would divert the files of others.
    """
    if isinstance(request, m.CreateFile) and UPLOADS.encode() in request.link.split(b"/"):
        return True
    if isinstance(request, m.CopyStep) and request.after:  # the step adds entries to the directories above `after`
        path = join(path, request.after)
    if not is_in_upload(path):
        return False
    if isinstance(request, m.PutDirectory):  # an existing directory that became an upload would expire
        upload_id = id_at(path) if _find(parts, path) is None else ""
    elif isinstance(request, m.Delete) or path == getattr(request, "removed", ""):
        upload_id = id_at(path)
    else:
        upload_id = "" if getattr(request, "root_depth", None) is None else id_of_part(path)
    return not upload_id or owner_of(upload_id) not in (b"", key.key_id)


def _find(parts: StateParts, path: str) -> Node | None:
    """Return the node at a path. If the lookup fails, the handler creates the entry or reports the error."""
    try:
        return parts.find(path)
    except DfsError:
        return None


def _size(parts: StateParts, path: str) -> int:
    """Return the size of a file. An open tail is sealed before a change, which is then authorized again."""
    return node.size if isinstance(node := _find(parts, path), File) else 0


def _has_no_content(parts: StateParts, path: str, node: Node) -> bool:
    """Whether a node is a directory or an empty file. Adding an entry or data would change its mtime too."""
    return isinstance(node, Directory) or (node.attributes.is_regular and not node.size and not parts.tails.at(path))


def _keeps_attributes(node: Node, new: NewAttributes | None) -> bool:
    try:
        return changed(node.attributes, new) == node.attributes
    except DfsError:
        return False


def _fills(parts: StateParts, path: str, replication: int, new: NewAttributes | None) -> bool:
    """Whether a commit in place equals an append to an empty file. A mount stores a new file this way."""
    file = _find(parts, path)
    if not isinstance(file, File) or (replication or parts.replication) != file.replication:
        return False
    return _has_no_content(parts, path, file) and _keeps_attributes(file, new)


def _sets_only_time(parts: StateParts, path: str, new: NewAttributes) -> bool:
    """Whether a change of attributes has no other effect than adding data would have."""
    node = _find(parts, path)
    if node is None or not _keeps_attributes(node, new):
        return False
    is_growing = new.mtime_us == TIME_NOW and parts.tails.at(path) is not None
    return new.mtime_us is None or is_growing or _has_no_content(parts, path, node)


def _is_exposed(parts: StateParts, source: str, target: str) -> bool:
    """Whether a hard link would let another key change a file that it cannot change now."""
    return any(
        other.rights & WRITE
        and is_below(target, other.root)
        and not is_below(source, other.root)
        and other.status(parts.calendar_ms) != "revoked"
        for other in parts.keys
    )


def _is_own_part(key: m.KeyRecord, path: str) -> bool:
    return owner_of(id_of_part(path)) == key.key_id


def _is_own_upload(parts: StateParts, key: m.KeyRecord, path: str) -> bool:
    """Whether `path` is an upload of the key, and deleting it would delete nothing but parts."""
    if owner_of(id_at(path)) != key.key_id or path in parts.quotas:
        return False
    node = _find(parts, path)
    if not isinstance(node, Directory):
        return node is None
    return all(
        is_part_name(name) and isinstance(part, File) and part.attributes.is_regular
        for name, part in node.entries.items()
    )


def _prunes_only_uploads(key: m.KeyRecord, path: str, root_depth: int) -> bool:
    """Whether `path` is a `.s3-uploads` below the root of its tree, and removing it cannot remove its parent too."""
    depth = len(split(path))
    is_top = depth == root_depth + 1 or (depth > root_depth and parent(path) == key.root)
    return basename(path) == UPLOADS and is_top
